// Finds the reasons why a traffic figure may be wrong, and shows them beside it and in the notices.
//
// Most causes belong to a router. One search examines the routers, and another finds those behind each group.

import { messageOf } from './api.js';
import { flowInputs, ONCE, restricted, summaryOf } from './counting.js';
import { element } from './dom.js';
import { toEvent } from './event.js';
import { counted, duration } from './format.js';
import { selection, times } from './query.js';
import { sum } from './rates.js';
import { firstStoredMs, toNumber } from './series.js';
import { timeText } from './time.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {import('./search.js').Searches} Searches */
/** @typedef {Record<string, unknown>} Row */
/** @typedef {{label: string, text: string}} Doubt */
/**
 * @typedef {object} Router
 * @property {Partial<Record<keyof typeof CAUSES, string | false>>} faults The detail of each cause that applies.
 * @property {number} bytes
 * @property {Record<string, number>} perSample The bytes and packets that one sample stands for; 0 without sampling.
 */

/** The explanation of each cause that belongs to routers, by its label. */
const CAUSES = {
  'lost exports': 'Exports were lost, so the figures are too low for ROUTERS. Check the path to the collector, and its findings.',
  'unknown sampling rate': 'The sampling rate is unknown, and taken to be 1, for ROUTERS. Set `default_sampling_rate`, to 1 if there is no sampling.',
  'long flows': "Flows are longer than the summary's `spread`, so peaks and percentiles are too high for ROUTERS. Shorten the active timeout, or raise `spread`.",
  'early copies': 'Copies arrived before the first records of an interface, so up to two minutes of its traffic may count twice for ROUTERS.',
  'may count twice': 'Ingress and egress records of the same traffic were stored without marks, so it counts twice for ROUTERS. Check that the input has `mark_copies`.',
};
/** @type {[RegExp, string][]} The warnings of a search that apply to all of its figures, and their labels. */
const WARNINGS = [[/^summary rows may be missing/, 'missing rows'], [/^flows may be missing/, 'missing flows'], [/than `spread`/, 'long flows'], [/^the sum mixes/, 'may count twice']];
const SEVERAL_ROUTERS = {
  label: 'may count twice',
  text: "Traffic counts at each router that it passes, so a sum over several routers may count it twice. Select one exporter, or for totals, mark the edge of your network with the input's `external`, which applies only to new traffic.",
};
const FEW_SAMPLES = {
  label: 'few samples',
  text: 'The marked figures rest on too few samples, and have a standard error of over 5 %. Choose a longer range or larger groups, or sample more packets.',
};
/** The standard error of n samples is 1 / √n. */
const SAMPLES_MIN = 400;
/** The share of a router's flows from which a fault matters. */
const SHARE_MIN = 0.01;
const HOUR_MS = 3_600_000;
const GROUPS_MAX = 2000;

/** @param {Row[]} rows @param {string} name */
const total = (rows, name) => sum(rows.map((row) => toNumber(row[name])));

/** @param {Row[]} rows @param {(row: Row) => unknown} test */
const isCommon = (rows, test) => total(rows.filter(test), 'count') > SHARE_MIN * total(rows, 'count');

/** @param {Searches} searches @param {object} search */
async function rowsOf(searches, search) {
  /** @type {Row[]} */
  const rows = [];
  await searches.probe(search, ({ row }) => row?.exporter && rows.push({ ...row, count: row.sum_count ?? row.count }))
    .catch((error) => searches.notify('warning', `The figures could not be checked: ${messageOf(error)}`));
  return rows;
}

/** @param {Row[]} rows Those of one router. @param {number} spreadMs @returns {Router} */
function routerOf(rows, spreadMs) {
  const [lost, longestS] = [total(rows, 'lost_flows'), Math.max(...rows.map((row) => toNumber(row.max_max_long_duration ?? row.max_long_duration)))];
  const lostShare = lost > 0 ? lost / (lost + total(rows, 'count')) : 0;
  const [bytes, packets] = [total(rows, 'bytes'), total(rows, 'packets') || Infinity];
  const skipped = sum(rows.map((row) => toNumber(row.packets) * (toNumber(row.sampling_rate ?? 1) - 1))) / packets;
  return {
    faults: {
      'lost exports': lostShare >= SHARE_MIN && ` (about ${Math.round(100 * lostShare)} %)`,
      'unknown sampling rate': isCommon(rows, (row) => !row.sampling_rate) && '',
      'long flows': 1000 * longestS > spreadMs && ` (up to ${duration(longestS)})`,
    },
    bytes,
    perSample: { packets: skipped, bytes: (skipped * bytes) / packets },
  };
}

/** The doubts about the figures of one query. */
export class Doubts {
  /** @type {Map<unknown, Router>} */
  #routers = new Map();
  /** @type {Doubt[]} Those that apply to every figure. */
  #common = [];
  /** @type {Row[]} The amount of each group at each router. */
  #parts = [];
  /** @type {string[]} */
  #by = [];
  /** Whether the figures have only traffic that crosses the edge of the network. */
  #isAtEdge = false;
  #searches;
  #field;

  /** @param {Searches} searches @param {string} field `bytes` or `packets`. */
  constructor(searches, field) {
    this.#searches = searches;
    this.#field = field;
  }

  /**
   * Examines the routers behind the flows or summary rows of a query.
   * @param {Query} query
   */
  async examine(query) {
    const [summary, inputs] = [summaryOf(query), flowInputs(query)];
    const described = summary && inputs.flatMap(({ summaries }) => summaries).find(({ by, sum: sums }) => by.includes('exporter') && by.includes('sampling_rate') && sums.includes('lost_flows'));
    const [flows, spreadMs] = [summary ? inputs[0]?.topic : query.topic, summary ? summary.spread_ms || summary.every_ms : Infinity];
    this.#isAtEdge = inputs.every(({ external }) => external) && (summary?.where ?? query.where).includes(ONCE.network);
    const lastHour = { ...query, sinceMs: Math.max(query.sinceMs, Math.min(query.untilMs, query.nowMs) - HOUR_MS) };
    // Without a summary that describes the routers, an hour of flows stands for a range of summary rows.
    if (described) await this.#examineRows({ filter: described.topic, ...times(query) }, spreadMs);
    else if (flows) await this.#examineFlows({ filter: flows, ...times(summary ? lastHour : query) }, spreadMs);
    for (const [direction, side] of ['in_if', 'out_if'].entries()) {
      const links = described && inputs.flatMap(({ summaries }) => summaries).find(({ by }) => by.includes('exporter') && by.includes(side));
      if (links) await this.#examineCopies({ filter: links.topic, where: 'max_doubled_bytes', by: ['exporter', side], max: ['max_doubled_bytes'] }, query);
      else if (flows) await this.#examineCopies({ filter: flows, where: `doubled_bytes and direction == ${direction}`, by: ['exporter', side], max: ['doubled_bytes'] }, summary ? lastHour : query);
    }
    if (this.#isAtEdge && described?.by.includes('in_external')) {
      // Rows from before `external` was set have no external interface.
      const firstMs = (/** @type {object} */ more) => firstStoredMs(this.#searches, described.topic, query.sinceMs, more);
      this.#isAtEdge = await firstMs({ where: 'in_external' }) <= await firstMs({}) + 1.5 * described.every_ms;
    }
    if (!summary && query.nowMs - query.sinceMs < HOUR_MS) await this.#examineUnreported(query);
    return this;
  }

  /** @param {Row[]} rows @param {number} spreadMs */
  #addRouters(rows, spreadMs) {
    for (const [exporter, own] of Map.groupBy(rows, (row) => row.exporter)) this.#routers.set(exporter, routerOf(own, spreadMs));
  }

  /** @param {object} search @param {number} spreadMs */
  async #examineRows(search, spreadMs) {
    const measures = { by: ['exporter', 'sampling_rate'], sum: ['bytes', 'packets', 'lost_flows', 'count'], max: ['max_long_duration'] };
    this.#addRouters(await rowsOf(this.#searches, { ...search, where: 'lost_flows', ...measures }), spreadMs);
    await this.#searches.probe({ ...search, where: 'not lost_flows', last: 1 }, (line) => line.topic && this.#common.push({
      label: 'older rows',
      text: `The summary rows until ${timeText(toEvent(line).ms)} are from an earlier configuration. They may count traffic twice, at ingress and egress or at each router, and a filter on \`exporter\` may miss them.`,
    }));
  }

  /** @param {object} search @param {number} spreadMs */
  async #examineFlows(search, spreadMs) {
    const by = ['exporter', 'sampling_rate', 'direction', ...(this.#isAtEdge ? ['uncounted', 'in_external', 'out_external'] : [])];
    // Only summary rows have a `count`.
    const rows = await rowsOf(this.#searches, { ...search, where: `${ONCE.in_if} and not count`, by, sum: ['bytes', 'packets', 'lost_flows'], max: spreadMs < Infinity ? ['long_duration'] : [] });
    this.#addRouters(rows, spreadMs);
    // Flows from before `external` was set have none of its marks.
    this.#isAtEdge &&= !isCommon(rows, (row) => !row.uncounted && !row.in_external && !row.out_external);
    if (![0, 1].every((direction) => rows.some((row) => row.direction === direction))) return;
    const sides = await rowsOf(this.#searches, { ...search, where: ONCE.in_if, by: ['exporter', 'in_if', 'out_if', 'direction'], top: GROUPS_MAX });
    for (const own of Map.groupBy(sides.filter((row) => row.in_if && row.in_if !== row.out_if), (row) => `${row.exporter} ${row.in_if}`).values()) {
      const router = this.#routers.get(own[0].exporter);
      if (router && [0, 1].every((direction) => isCommon(own, (row) => row.direction === direction))) router.faults['may count twice'] = '';
    }
  }

  /** @param {{max: string[]} & Row} search It finds the excess of each interface. @param {Query} query */
  async #examineCopies(search, query) {
    // The excess raises a peak however long the range is, so it is compared with an average hour.
    const hours = Math.max(1, (Math.min(query.untilMs, query.nowMs) - query.sinceMs) / HOUR_MS);
    for (const [exporter, own] of Map.groupBy(await rowsOf(this.#searches, { ...search, ...times(query) }), (row) => row.exporter)) {
      const router = this.#routers.get(exporter);
      if (router && hours * total(own, `max_${search.max[0]}`) > SHARE_MIN * router.bytes) router.faults['early copies'] = '';
    }
  }

  /**
   * Finds the routers whose flows are so long that they may not have reported a recent range at all.
   * @param {Query} query
   */
  async #examineUnreported(query) {
    const search = selection(restricted(query, `long_duration > ${Math.round((query.nowMs - query.sinceMs) / 2000)}`));
    const [row] = await rowsOf(this.#searches, { ...search, ...times({ sinceMs: query.nowMs - HOUR_MS, untilMs: query.nowMs }), by: ['exporter'], max: ['long_duration'] });
    if (row) this.#common.push({ label: 'long flows', text: `${row.exporter} reports flows after up to ${duration(toNumber(row.max_long_duration))}, so recent traffic may be missing. Shorten its active timeout.` });
  }

  /**
   * Like `examine`, and finds the routers behind each group.
   * @param {Query} query @param {string[]} by
   */
  async examineGroups(query, by) {
    await this.examine(query);
    const search = { ...selection(query), ...times(query), by: [...new Set([...by, 'exporter'])], sum: [this.#field], top: GROUPS_MAX };
    // A user may be allowed to read a summary, but not the topics that describe its routers.
    const isUnknown = this.#routers.size === 0 && summaryOf(query)?.by.includes('exporter');
    [this.#by, this.#parts] = [by, this.#routers.size > 1 || isUnknown ? await rowsOf(this.#searches, search) : []];
  }

  /**
   * Adds the warnings and omissions of the search that the figures come from.
   * @param {import('./search.js').End} end
   */
  add({ warnings, incomplete }) {
    for (const [pattern, label] of WARNINGS) this.#common.push(...warnings.filter((text) => pattern.test(text)).map((text) => ({ label, text })));
    this.#common.push(...incomplete.map(({ message }) => ({ label: 'incomplete', text: `Incomplete: ${message}` })));
  }

  /** @param {keyof typeof CAUSES} label @returns {Doubt} */
  #explain(label) {
    const all = [...this.#routers].flatMap(([exporter, { faults }]) => (typeof faults[label] === 'string' ? [`${exporter}${faults[label]}`] : []));
    return { label, text: CAUSES[label].replace('ROUTERS', () => all.slice(0, 5).join(', ') + (all.length > 5 ? ` and ${counted(all.length - 5, 'other router')}` : '')) };
  }

  /**
   * Returns the doubts about each figure of some routers' traffic, and adds them to the notices.
   * @param {Row[]} parts The routers, each with its share. @param {number[]} amounts The bytes or packets behind each figure.
   */
  ofRouters(parts, amounts) {
    const [routers, weights] = [parts.map(({ exporter }) => this.#routers.get(exporter)), parts.map((part) => toNumber(part[this.#field] ?? 1))];
    const labels = /** @type {(keyof typeof CAUSES)[]} */ (Object.keys(CAUSES)).filter((label) => routers.some((router) => typeof router?.faults[label] === 'string'));
    const shared = [...this.#common, ...labels.map((label) => this.#explain(label)), ...(parts.some(({ exporter }) => exporter !== parts[0].exporter) && !this.#isAtEdge ? [SEVERAL_ROUTERS] : [])];
    const perSample = sum(routers.map((router, at) => (router?.perSample[this.#field] ?? 0) * weights[at])) / sum(weights);
    const doubts = amounts.map((amount) => (amount > 0 && amount < SAMPLES_MIN * perSample ? [...shared, FEW_SAMPLES] : shared));
    this.#searches.warn(doubts.flat().map(({ text }) => text));
    return doubts;
  }

  /**
   * Like `ofRouters`, for a group. One without a key has the traffic of all routers.
   * @param {unknown[] | undefined} key @param {number[]} amounts
   */
  ofGroup(key, amounts) {
    const own = this.#parts.filter((part) => JSON.stringify(this.#by.map((name) => part[name] ?? null)) === JSON.stringify(key));
    return this.ofRouters([own, this.#parts].find((parts) => parts.length) ?? [...this.#routers.keys()].map((exporter) => ({ exporter })), amounts);
  }
}

/** @param {Doubt[]} doubts */
export const labelsOf = (doubts) => [...new Set(doubts.map(({ label }) => label))];

/**
 * Returns the mark for each figure of a row. A cause is named beside the first figure that it affects.
 * @param {Doubt[][]} doubts
 */
export const marksOf = (doubts) => doubts.map((own, at) => {
  const labels = labelsOf(own).filter((label) => !labelsOf(doubts.slice(0, at).flat()).includes(label));
  return own.length ? element('small', { class: 'doubt', title: own.map(({ text }) => text).join('\n') }, ` ⚠ ${labels.join(', ')}`.trimEnd()) : undefined;
});
