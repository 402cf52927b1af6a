// Shows each input's stored events on the overview: their rate, their largest groups, and the usual first questions.

import { go, link } from './address.js';
import { isTemporary } from './api.js';
import { Chart, colorAt, swatch } from './chart.js';
import { keepLoaded } from './connection.js';
import { element, withCode } from './dom.js';
import { groupDoubts, marksOf } from './doubts.js';
import { change, duration, measure } from './format.js';
import { between, durationMs, getSources, readQuery, selection, storedSources } from './query.js';
import { Searches } from './search.js';
import { firstStoredMs, loadPrevious, loadStored, totalsOf } from './series.js';
import { asCounted } from './sources.js';
import { clockText, DAY_MS } from './time.js';

/** @typedef {import('./query.js').Query} Query */

/** @type {Record<string, [text: string, path: string, parameters: Record<string, string>][]>} By the kind of input. */
const QUESTIONS = {
  flow: [['Top sources', 'explore', { by: 'src_addr' }], ['Destinations', 'explore', { by: 'dst_addr' }], ['Services', 'explore', { by: 'service_port,protocol' }], ['Fullest links', 'links', {}]],
  syslog: [['Errors', 'events', { where: 'severity <= err' }], ['All logs', 'events', {}], ['Busiest hosts', 'explore', { by: 'hostname' }]],
  other: [['Events', 'events', {}], ['Busiest topics', 'explore', { by: 'topic' }]],
};
const CHARTS = {
  flow: { by: ['src_addr'], top: 5, field: 'bytes', spreads: true, windowMs: 1, unit: 'bit/s', factor: 8 },
  syslog: { by: ['severity'], top: 8, spreads: false, windowMs: 1, unit: 'events/s', factor: 1 },
  other: { by: ['topic'], top: 5, spreads: false, windowMs: 1, unit: 'events/s', factor: 1 },
};
/** The color of each severity, from `emerg` to `debug`. */
const SEVERITY_COLORS = [9, 4, 3, 7, 1, 6, 0, 8].map(colorAt);
const RANGE_MS = durationMs('15m');
const POLL_INTERVAL_MS = 1000;
const REFRESH_MS = 10_000;
/** The pause after a refresh, as a multiple of its duration, so that an open page keeps a busy engine mostly idle. */
const PAUSE_FACTOR = 20;
const PAUSE_MAX_MS = 60_000;
const NO_STORAGE = 'Nothing is stored, so there are no charts or logs. To store events, set `storage.directory`.';

/** @param {ReturnType<typeof storedSources>[number]} source @param {AbortSignal} signal */
function card({ input, kind, topic }, signal) {
  const node = element('li', { class: `card ${kind}`, hidden: true }, element('header', {}, element('b', {}, input),
    ...QUESTIONS[kind].map(([text, path, values]) => element('a', { href: link(path, { topic, ...values }) }, text))));
  const grouping = CHARTS[kind];
  const { by, unit, factor } = grouping;
  const [headline, legend, notices] = [element('p', { class: 'quiet' }, 'Searching'), element('p', { class: 'legend' }), element('div')];
  const chart = new Chart({ height: 150, isStacked: true, onZoom: (sinceMs, untilMs) => go(link('explore', { topic, by, ...between(sinceMs, untilMs) })) }, signal);
  node.append(headline, chart.node, legend, notices);

  /** @param {Query} blank Has the sources and the time. */
  async function refresh(blank) {
    const [searches, { nowMs }] = [new Searches(signal), blank];
    try {
      node.hidden = await firstStoredMs(searches, topic, nowMs - DAY_MS) === Infinity;
      if (node.hidden) return;
      const query = { ...blank, topic, kind, bothDirections: kind === 'flow', sinceMs: nowMs - RANGE_MS, untilMs: nowMs };
      const series = await loadStored(searches, selection(query), query, grouping);
      const previous = await loadPrevious(searches, selection(query), series, { ...grouping, by: [] });
      const { groups, describe, drawn, measured, settled, pendingMs } = series;
      const whole = groups.slice(0, 1).map((group) => ({ ...group, key: [], amounts: totalsOf(groups) }));
      const subject = { ...series, groups: whole, query: asCounted(query, series.counted), by: [], field: kind === 'flow' ? 'bytes' : 'count', isSettled: settled > 0 || series.isClipped };
      const [doubts = []] = await groupDoubts(searches, ['average'], subject);
      if (kind === 'syslog') for (const group of groups) group.color = SEVERITY_COLORS[Number(group.key?.[0] ?? NaN)] ?? 'color-other';
      const average = whole.length ? describe(whole[0].amounts).average : 0;
      headline.replaceChildren(element('span', { class: 'rate' }, measure(average * factor, unit)), marksOf(doubts)[0] ?? '',
        ` from ${clockText(measured.sinceMs)} to ${clockText(measured.untilMs)}`,
        previous?.average ? `, ${change(previous.average, average).text} against the previous period (dashed)` : '');
      chart.draw({ times: series.drawnEdges, series: groups.map(({ label, color, amounts }) => ({ label, color, values: drawn(amounts, factor) })), reference: previous?.line(factor), unit, pendingMs });
      legend.replaceChildren(...groups.map(({ label, color }) => element('span', {}, swatch(color), element('bdi', {}, label))));
    } catch (error) {
      if (isTemporary(error)) throw error;
      node.hidden = false;
      searches.fail(error);
    }
    searches.notices.querySelector('details')?.toggleAttribute('open', Boolean(notices.querySelector('[open]')));
    notices.replaceChildren(...searches.notices.children, searches.remarks);
  }
  return { input, node, refresh };
}

/** @param {AbortSignal} signal @returns {import('./overview.js').Panel} */
export function traffic(signal) {
  const list = element('ul');
  const note = element('p', { class: 'quiet' });
  const node = element('section', { id: 'shortcuts', 'aria-label': 'Traffic and logs', hidden: true }, element('h2', {}, 'Traffic and logs'), list, note);
  /** @type {ReturnType<typeof card>[]} */
  let cards = [];
  let shownSources = '';
  let previousMs = 0;
  // The other views explain a refusal.
  keepLoaded(signal, async () => {
    const startMs = performance.now();
    const { sources, now_ms: nowMs } = await getSources(signal);
    if (shownSources !== JSON.stringify(sources)) {
      shownSources = JSON.stringify(sources);
      cards = storedSources(sources ?? []).map((source) => card(source, signal));
      list.replaceChildren(...cards.map((each) => each.node));
      note.replaceChildren(...withCode(sources ? '' : NO_STORAGE));
    }
    node.hidden = sources !== null && cards.length === 0;
    if (cards.length === 0) return Infinity;
    for (const { refresh } of cards) await refresh({ ...readQuery(sources ?? [], nowMs), where: '', words: '', text: '' });
    const empty = cards.filter((each) => each.node.hidden).map(({ input }) => input);
    // One slow refresh is no sign of a busy engine.
    const tookMs = performance.now() - startMs;
    const pauseMs = Math.min((empty.length === cards.length ? POLL_INTERVAL_MS : REFRESH_MS) + PAUSE_FACTOR * Math.min(tookMs, previousMs), PAUSE_MAX_MS);
    previousMs = tookMs;
    note.textContent = [
      empty.length > 0 && `No events in the last 24 hours: ${empty.join(', ')}`,
      pauseMs > 3 * REFRESH_MS && `Searches are slow, so the next refresh is in ${duration(pauseMs / 1000)}`,
    ].filter(Boolean).join(' · ');
    return pauseMs;
  });
  return { node };
}
