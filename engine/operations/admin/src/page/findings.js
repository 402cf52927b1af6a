// Shows the engine's current problems, and its recent losses.

import { link } from './address.js';
import { getJson } from './api.js';
import { keepLoaded } from './connection.js';
import { element, notice, update, withCode } from './dom.js';
import { duration } from './format.js';

/** @typedef {{condition: string, subject: string, severity: string, title: string, detail: string, remedy: string}} Finding */

/** @type {Record<string, (finding: Finding) => {text: string, href: string}>} The view that explains a condition. */
const LINKS = {
  sender_silent: () => ({ text: 'Show the senders', href: link('senders') }),
  exporter_clock_wrong: () => ({ text: 'Show the senders', href: link('senders') }),
  sender_list_full: ({ subject }) => ({ text: 'Show the senders', href: link('senders', { find: subject }) }),
};

/** The conditions in which a running engine holds back new events. */
const STALLS = /^(disk_(full|fails)|log_stalled|cluster_(waiting|not_member|stalled|no_leader|corrupt|catching_up|failed))$/;
const STALL_CHECK_MS = 2000;

/** @param {Finding} finding */
function article(finding) {
  const target = LINKS[finding.condition]?.(finding);
  return element('article', { class: `finding ${finding.severity}` },
    element('h3', {}, ...withCode(finding.title)), element('p', {}, ...withCode(finding.detail)), element('p', { class: 'quiet' }, ...withCode(finding.remedy)),
    ...(target ? [element('a', { href: target.href }, target.text)] : []));
}

/**
 * Returns the losses that have stopped, as warnings.
 * @param {import('./overview.js').Overview} now @returns {Finding[]}
 */
const pastLosses = ({ findings: current, recent_losses: losses }) => losses
  .filter(([, loss]) => !current.some(({ condition, subject }) => condition === loss.condition && subject === loss.subject))
  .map(([seconds, loss]) => ({ ...loss, severity: 'warning', title: `${seconds < 60 ? 'In the last minute' : `${duration(seconds)} ago`}: ${loss.title}` }));

/** @returns {import('./overview.js').Panel} */
export function findings() {
  const node = element('section', { id: 'findings', 'aria-label': 'Problems', 'aria-live': 'polite' });
  const allClear = () => [element('article', { class: 'finding good' }, element('h3', {}, 'Nothing is wrong with the engine'))];
  return {
    node,
    show(now) {
      const all = [...now.findings, ...pastLosses(now)];
      update(node, all.length ? all.map(article) : allClear());
    },
  };
}

/**
 * Shows a notice for as long as the disk or the cluster holds back new events.
 * @param {HTMLElement} notices @param {AbortSignal} signal
 */
export function watchStalls(notices, signal) {
  const text = element('span');
  const node = notice('problem', '', text, element('a', { href: link('') }, 'Show the overview'));
  keepLoaded(signal, async () => {
    /** @type {import('./overview.js').Overview} */
    const now = await getJson('overview', signal);
    const stall = now.findings.find(({ condition }) => STALLS.test(condition));
    const message = stall ? `${stall.title}, so new events may not appear. ` : '';
    if (message !== text.textContent) {
      text.textContent = message;
      if (stall) notices.prepend(node);
      else node.remove();
    }
    return STALL_CHECK_MS;
  });
}
