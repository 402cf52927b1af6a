// Shows the rates of the pipeline's stages, and the tables of inputs, queues and threads.

import { card, element, update } from './dom.js';
import { short } from './format.js';
import { percent, rate, sortableTable } from './table.js';

/** @typedef {{name: string, events_per_s: number}} Share */
/** @typedef {{name: string, unit: string, per_s: number, losses: {reason: string, per_s: number, total: number, is_kept: boolean}[]}} Stage */
/**
 * The lists in the response of `/overview`.
 * @typedef {object} Activity
 * @property {Stage[]} stages
 * @property {{name: string, state: string, delivered: number, skipped: number, rejected: number, last_error: string | null}[]} bridges
 * @property {({input: string} & Record<typeof DECODER_RATES[number], number>)[]} decoders
 * @property {{name: string, input: string, lost_per_s: number, lost: number, unit: string}[]} exporter_losses
 * @property {{name: string, mode: string, datagrams_per_s: number, events_per_s: number, dropped_per_s: number, busy_percent: number}[]} ingest
 * @property {{events_per_s: number, topics: Share[], senders: Share[]}} traffic
 * @property {{name: string, kind: string, lag: number | null, in_flight: number, members: number, late_members: number}[]} consumers
 * @property {{name: string, cpu: number | null, busy_percent: number, work_percent: number}[]} threads
 * @property {{name: string, events: number, percent: number}[]} links
 */

/** Number of rates in a sparkline. */
const HISTORY = 60;
const SVG = 'http://www.w3.org/2000/svg';
const DECODER_RATES = /** @type {const} */ ([
  'decoded_per_s', 'kept_per_s', 'filtered_per_s', 'sampled_out_per_s', 'summarized_only_per_s', 'waiting', 'dropped', 'undecodable',
]);

/** @type {{id: string, title: string, columns: string[], rows: (now: Activity) => import('./table.js').Cell[][]}[]} */
const TABLES = [{
  id: 'bridges',
  title: 'Bridges',
  columns: ['name', 'state', 'delivered', 'skipped', 'rejected', 'last error'],
  rows: (now) => now.bridges.map((one) => [one.name, one.state, rate(one.delivered), rate(one.skipped), rate(one.rejected), one.last_error ?? '']),
}, {
  id: 'records',
  title: 'Records',
  columns: ['input', ...DECODER_RATES.map((name) => name.replace('_per_s', '/s').replace('_', ' '))],
  rows: (now) => now.decoders.map((one) => [one.input, ...DECODER_RATES.map((name) => rate(one[name]))]),
}, {
  id: 'losses',
  title: 'Flow exporters with losses',
  columns: ['exporter', 'input', 'lost/s', 'lost', 'unit'],
  rows: (now) => now.exporter_losses.map((one) => [one.name, one.input, rate(one.lost_per_s), rate(one.lost), one.unit]),
}, {
  id: 'queues',
  title: 'Queues and sockets',
  columns: ['name', 'datagrams/s', 'events/s', 'lost/s', 'busy', 'mode'],
  rows: (now) => now.ingest.map((one) => [one.name, rate(one.datagrams_per_s), rate(one.events_per_s), rate(one.dropped_per_s), percent(one.busy_percent), one.mode]),
}, {
  id: 'topics',
  title: 'Topics',
  columns: ['topic', 'events/s', 'share'],
  rows: (now) => shares(now, now.traffic.topics),
}, {
  id: 'udp',
  title: 'UDP senders',
  columns: ['address', 'events/s', 'share'],
  rows: (now) => shares(now, now.traffic.senders),
}, {
  id: 'consumers',
  title: 'Durable subscriptions and groups',
  columns: ['name', 'kind', 'lag', 'in flight', 'members'],
  rows: (now) => now.consumers.map((one) => [
    one.name, one.kind, one.lag === null ? 'no stream' : rate(one.lag), rate(one.in_flight),
    { text: one.late_members ? `${one.members}, ${one.late_members} late` : `${one.members}`, number: one.members },
  ]),
}, {
  id: 'threads',
  title: 'Threads',
  columns: ['name', 'CPU', 'busy', 'in handlers'],
  rows: (now) => now.threads.map((one) => [one.name, one.cpu === null ? 'any' : rate(one.cpu), percent(one.busy_percent), percent(one.work_percent)]),
}, {
  id: 'links',
  title: 'Links between threads',
  columns: ['name', 'events', 'full'],
  rows: (now) => now.links.map((one) => [one.name, rate(one.events), percent(one.percent)]),
}];

/** @param {Activity} now @param {Share[]} traffic */
function shares(now, traffic) {
  const all = Math.max(now.traffic.events_per_s, 1);
  return traffic.map((share) => [share.name, rate(share.events_per_s), percent((share.events_per_s * 100) / all)]);
}

/** @param {number[]} rates */
function sparkline(rates) {
  const [svg, path, most] = [document.createElementNS(SVG, 'svg'), document.createElementNS(SVG, 'path'), Math.max(...rates, 1)];
  path.setAttribute('d', `M${rates.map((each, at) => `${HISTORY - rates.length + at},${(20 - (each / most) * 19).toFixed(2)}`).join('L')}`);
  svg.setAttribute('viewBox', `0 0 ${HISTORY - 1} 21`);
  svg.setAttribute('preserveAspectRatio', 'none');
  svg.setAttribute('aria-hidden', 'true');
  svg.append(path);
  return svg;
}

/** @returns {import('./overview.js').Panel} */
export function pipeline() {
  const list = element('ol', { id: 'stages' });
  /** @type {Map<string, number[]>} */
  const history = new Map();
  /** @param {Stage} stage */
  const item = ({ name, unit, per_s: current, losses }) => {
    const rates = [...history.get(name) ?? [], current].slice(-HISTORY);
    history.set(name, rates);
    return element('li', { class: 'card' },
      element('div', {}, name), element('div', { class: 'rate' }, `${short(current)}/s`), element('div', { class: 'quiet' }, unit), sparkline(rates),
      ...losses.toSorted((one, other) => other.per_s - one.per_s || other.total - one.total).map((loss) => {
        const kind = loss.per_s === 0 ? 'quiet' : loss.is_kept ? 'warning' : 'problem';
        return element('div', { class: `loss ${kind}` }, `${loss.reason}: ${short(loss.per_s)}/s, ${short(loss.total)} total`);
      }));
  };
  const node = element('section', { 'aria-label': 'Pipeline' }, element('h2', {}, 'Pipeline'), list);
  return { node, show: (now) => update(list, now.stages.map(item)) };
}

/** @returns {import('./overview.js').Panel} */
export function details() {
  const parts = TABLES.map(({ id, title, columns, rows }) => {
    const table = sortableTable(id, columns);
    return { table, rows, section: Object.assign(card(title, table.node), { hidden: true }) };
  });
  return {
    node: element('div', { id: 'tables' }, ...parts.map(({ section }) => section)),
    show(now) {
      for (const { table, rows, section } of parts) {
        section.hidden = rows(now).length === 0;
        table.show(rows(now));
      }
    },
  };
}
