// Links from the overview to the usual first questions about each input's stored events.

import { link } from './address.js';
import { element } from './dom.js';
import { getSources } from './query.js';

/** @type {Record<string, [text: string, path: string, parameters: Record<string, string>][]>} By the kind of input. */
const QUESTIONS = {
  flow: [['Top sources', 'explore', { by: 'src_addr' }], ['Destinations', 'explore', { by: 'dst_addr' }], ['Services', 'explore', { by: 'dst_port,protocol' }]],
  syslog: [['Errors', 'events', { where: 'severity <= err' }], ['All logs', 'events', {}], ['Busiest hosts', 'explore', { by: 'hostname' }]],
  other: [['Events', 'events', {}], ['Busiest topics', 'explore', { by: 'topic' }]],
};

/** @param {AbortSignal} signal @returns {import('./overview.js').Panel} */
export function shortcuts(signal) {
  const list = element('ul');
  const node = element('section', { id: 'shortcuts', 'aria-label': 'Stored events', hidden: true }, element('h2', {}, 'Stored events'), list);
  // The overview reports a lost connection, and the other views explain a refusal.
  getSources(signal).then(({ sources }) => {
    const stored = (sources ?? []).filter(({ topic }) => topic !== null);
    node.hidden = stored.length === 0;
    list.append(...stored.map(({ input, kind, topic }) => element('li', { class: 'card' }, element('b', {}, input),
      ...QUESTIONS[kind].map(([text, path, values]) => element('a', { href: link(path, { topic, ...values }) }, text)))));
  }, () => {});
  return { node };
}
