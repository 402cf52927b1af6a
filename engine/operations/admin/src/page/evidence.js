// Collects the faults of the routers behind a query, each with its place, its time and its size.

import { duration } from './format.js';
import { loadLosses } from './losses.js';
import { msOf, total } from './probes.js';
import { selection, times } from './query.js';
import { firstStoredMs, toNumber } from './series.js';
import { flowInputs, restricted, summaryOf } from './sources.js';
import { toAddress } from './time.js';

/** @typedef {import('./probes.js').Row} Row */
/** @typedef {'in_if' | 'out_if'} Side */
/** @typedef {{filter: string, where: string, summary?: ReturnType<typeof summaryOf>}} Records Flows, or the rows of a summary. */
/**
 * The search that some figures come from.
 * @typedef {object} Subject
 * @property {import('./query.js').Query} query
 * @property {string[]} by
 * @property {string} field
 * @property {import('./series.js').Period} range
 * @property {{sinceMs: number}} [measured] The period of the averages and percentiles, if it can start later.
 * @property {number} stepMs
 * @property {number} spreadMs
 * @property {number} delayMs
 * @property {boolean} isSettled Whether the averages leave out the time that routers have not yet reported.
 * @property {import('./search.js').End} end
 */
/**
 * @typedef {object} Fault
 * @property {string} label
 * @property {Row} row Has the router, and the interface or group.
 * @property {'router' | 'interface' | 'group'} scope
 * @property {number} size The error: an amount for a group, and otherwise a share of the scope's traffic in the range.
 * @property {number} [atMs] The start of its bucket of time, unless it lasts for the whole range.
 * @property {number} [lagMs] The time by which the error can precede its bucket.
 * @property {import('./doubts.js').Statistic[]} [spares] The statistics that it does not change.
 * @property {string} [detail]
 */

const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
/** The longest time for which flows are read to size a fault that a summary reports. */
const SAMPLE_MS = 6 * HOUR_MS;
const BUCKETS_MAX = 300;
const ROWS_PER_BUCKET_MAX = 200;
/** The engine's limit on the fields of `by`. */
const KEYS_MAX = 8;
export const GROUPS_MAX = 2000;

/** @param {number} ms */
const longerThan = (ms) => `(long_duration > ${ms / 1000} or not delta_start and duration > ${ms / 1000})`;
/**
 * The flows that `spread` cannot put at their own times. Only a sample has the decoder's field, so `test` finds more.
 * @type {{label: string, field: string, test: (spreadMs: number, sinceMs: number) => string}[]}
 */
const MISPLACED = [
  { label: 'long flows', field: 'long_duration', test: (spreadMs) => longerThan(1.05 * spreadMs) },
  { label: 'late exports', field: 'late_seconds', test: (spreadMs, sinceMs) => `(late_seconds > ${spreadMs / 1000} or end < ${toAddress(Math.max(sinceMs - spreadMs, 0))})` },
];

/** @param {Row} row @param {Side} side */
const interfaceOf = (row, side) => `${row.exporter} ${row[side] ?? 0}`;

/** @param {import('./series.js').Period} range @param {number} lengthMs */
const lastOf = (range, lengthMs) => ({ ...range, sinceMs: Math.max(range.sinceMs, range.untilMs - lengthMs) });

export class Evidence {
  /** @type {Map<unknown, Row[]>} The sums of each router, by sampling rate. */
  routers = new Map();
  /** @type {Map<unknown, number>} */
  lostFlows = new Map();
  #probes;
  #subject;
  #summary;
  #inputs;

  /** @param {import('./probes.js').Probes} probes @param {Subject} subject */
  constructor(probes, subject) {
    const { query, range, stepMs } = subject;
    this.#probes = probes;
    this.#subject = subject;
    this.#summary = summaryOf(query);
    this.#inputs = flowInputs(query);
    const where = this.#summary ? `${this.#summary.where} ${this.#summary.counted}` : query.where;
    /** @type {Side} The interface at which the figures count traffic. */
    this.side = where.includes('not out_copy') ? 'out_if' : 'in_if';
    /** Whether they have only traffic that crosses the edge of the network. */
    this.isAtEdge = this.#inputs.length > 0 && this.#inputs.every(({ external }) => external) && /not (src_|dst_)?uncounted/.test(where) && !where.includes('in_copy');
    this.bucketMs = stepMs * Math.ceil((range.untilMs - range.sinceMs) / stepMs / BUCKETS_MAX);
    /** The summary that describes the routers. */
    this.described = this.#summaries().find(({ by, sum }) => by.includes('sampling_rate') && sum.includes('lost_flows'));
    // Without one, an hour of flows stands for a range of summary rows.
    this.range = this.#summary && !this.described ? lastOf(range, HOUR_MS) : range;
  }

  #summaries() {
    return this.#summary ? this.#inputs.flatMap(({ summaries }) => summaries).filter(({ by }) => by.includes('exporter')) : [];
  }

  /** @param {Side} side @returns {Records | undefined} */
  #flows(side) {
    const filter = this.#summary ? this.#inputs[0]?.topic : this.#subject.query.topic;
    // Only summary rows have a `count`.
    return filter ? { filter, where: `not ${side.replace('if', 'copy')} and not count` } : undefined;
  }

  /** @param {Side} side @returns {Records | undefined} */
  #records(side) {
    if (!this.described) return this.#flows(side);
    const summary = side === 'in_if' ? this.described : this.#summaries().find(({ by }) => by.includes(side));
    return summary && { filter: summary.topic, where: side === 'in_if' ? 'lost_flows' : 'exporter', summary };
  }

  /** Returns the keys of a search that place its sums as the figures do. */
  #buckets(every = `${this.bucketMs}ms`) {
    const { spreadMs } = this.#subject;
    return { ...times(this.range), every, spread: `${spreadMs}ms`, top: ROWS_PER_BUCKET_MAX };
  }

  /**
   * Adds up the figures' own traffic by group and router.
   * @param {string} test @param {object} more @param {string[]} by
   */
  ownRows(test, more = {}, by = this.#subject.by) {
    const { query, field, range, delayMs } = this.#subject;
    const stored = this.#summary ? { ...range, sinceMs: range.sinceMs - (range.sinceMs % this.#summary.every_ms) } : { ...range, untilMs: range.untilMs + delayMs };
    return this.#probes.rows({ ...selection(restricted(query, test)), ...times(stored), by: [...new Set([...by, 'exporter'])].slice(-KEYS_MAX), sum: [field], top: GROUPS_MAX, ...more });
  }

  /** @returns {Promise<Fault[]>} */
  async collect() {
    const records = this.#records('in_if');
    if (!records) return [];
    const { filter, where, summary } = records;
    // A shorter range may have no export at all.
    const range = { ...this.range, untilMs: Math.max(this.range.untilMs, this.range.sinceMs + (summary?.every_ms ?? MINUTE_MS)) };
    const marks = summary ? [] : ['direction', ...(this.isAtEdge ? ['uncounted', 'in_external', 'out_external'] : [])];
    const rows = await this.#probes.rows({ filter, where, ...times(range), by: ['exporter', 'sampling_rate', ...marks], sum: ['bytes', 'packets', 'lost_flows', ...(summary ? ['count'] : [])] });
    this.routers = Map.groupBy(rows.filter((row) => row.exporter), (row) => row.exporter);
    this.lostFlows = await loadLosses(this.#probes, records, range, this.routers);
    const unmatched = [...await this.#unmatched(this.side), ...(this.isAtEdge && this.side === 'in_if' ? await this.#unmatched('out_if') : [])];
    const reported = new Set(unmatched.map(({ row }) => row.exporter));
    const unmarked = (await this.#unmarked()).filter(({ row }) => !reported.has(row.exporter));
    const misplaced = await Promise.all(MISPLACED.map((cause) => (this.#summary ? this.#misplacedInRows(cause) : this.#misplacedFlows(cause))));
    return [await this.#losses(records), this.#unknownRates(), unmatched, unmarked, ...misplaced, await this.#unreported()].flat();
  }

  /** @param {unknown} exporter @param {string} name */
  totalOf(exporter, name) {
    return total(this.routers.get(exporter) ?? [], name);
  }

  /**
   * Turns errors in bytes into shares of their interfaces, or of their routers if the figures cannot tell those apart.
   * @param {Omit<Fault, 'scope'>[]} errors @returns {Promise<Fault[]>}
   */
  async #shares(errors) {
    const { side } = this;
    const records = errors.length > 0 && (this.#summary?.by.includes(side) ?? true) && this.#records(side);
    const rows = records ? await this.#probes.rows({ filter: records.filter, where: records.where, ...this.#buckets('366d'), top: null, by: ['exporter', side], sum: ['bytes'] }) : [];
    const interfaces = Map.groupBy(rows, (row) => interfaceOf(row, side));
    return errors.map((error) => {
      const own = side in error.row && interfaces.get(interfaceOf(error.row, side));
      return { ...error, scope: own ? 'interface' : 'router', size: error.size / ((own ? total(own, 'bytes') : this.totalOf(error.row.exporter, 'bytes')) || Infinity) };
    });
  }

  /** @param {Records} records @returns {Promise<Fault[]>} */
  async #losses({ filter, where }) {
    const lossy = [...this.lostFlows].filter(([exporter, lost]) => lost > 0 && this.totalOf(exporter, 'count') > 0);
    const buckets = lossy.length ? await this.#probes.rows({ filter, where: `${where} and lost_flows > 0`, ...this.#buckets(), by: ['exporter'], sum: ['lost_flows'] }) : [];
    return lossy.flatMap(([exporter, lost]) => {
      const size = lost / this.totalOf(exporter, 'count');
      /** @type {Fault} */
      const fault = { label: 'lost exports', scope: 'router', row: { exporter }, size, detail: `about ${Math.max(Math.round((100 * size) / (1 + size)), 1)} %` };
      // An overloaded path loses little in total, but does so at the peak.
      const own = buckets.filter((row) => row.exporter === exporter);
      const perFlow = (size / Math.max(total(own, 'lost_flows'), lost)) * (this.#subject.stepMs / this.bucketMs);
      return [fault, ...own.map(/** @returns {Fault} */ (row) => ({ ...fault, size: perFlow * toNumber(row.lost_flows), atMs: msOf(row.start), spares: ['average', 'p95'] }))];
    });
  }

  /** @returns {Fault[]} */
  #unknownRates() {
    return [...this.routers].flatMap(([exporter, rows]) => {
      // Such flows probably have the rate of the router's others, or else that of another router.
      const known = [rows, [...this.routers.values()].flat()].find((some) => some.some((row) => row.sampling_rate)) ?? [];
      const missed = Math.max(known === rows ? 0 : 1, ...known.map((row) => toNumber(row.sampling_rate) - 1));
      const size = (missed * total(rows.filter((row) => !row.sampling_rate), 'bytes')) / total(rows, 'bytes');
      return size > 0 ? [{ label: 'unknown sampling rate', scope: 'router', row: { exporter }, size }] : [];
    });
  }

  /**
   * Finds the ingress and egress records that the decoder could not match.
   * @param {Side} side
   */
  async #unmatched(side) {
    const records = this.#records(side);
    if (!records) return [];
    const { filter, summary } = records;
    const [doubt, external] = ['doubt_bytes', 'external'].map((name) => side.replace('if', name));
    const doubled = summary ? 'max_doubled_bytes' : 'doubled_bytes';
    const tests = [`(${doubt} > 0 or ${doubled}${summary ? '' : ` and direction == ${Number(side === 'out_if')}`})`];
    if (this.isAtEdge && (summary?.by.includes(external) ?? true)) tests.push(side === 'in_if' ? external : `${external} and not in_external`);
    const rows = await this.#probes.rows({ filter, where: tests.join(' and '), ...this.#buckets(), by: ['exporter', side], sum: [doubt], max: [doubled, doubt] });
    const learnedMs = rows.length ? await this.#learnedMs(records) : 0;
    return this.#shares([...Map.groupBy(rows, (row) => interfaceOf(row, side)).values()].flatMap((own) => {
      // Older data has only a running total.
      const increase = (/** @type {number} */ at) => Math.max(toNumber(own[at][`max_${doubled}`]) - toNumber(own[at - 1]?.[`max_${doubled}`]), 0);
      const isOlder = total(own, `max_${doubt}`) === 0;
      const label = own.every((row) => msOf(row.start) < learnedMs) ? 'first reports' : 'unmatched copies';
      /** @type {Fault['spares']} */
      const spares = own.every((row) => msOf(row.end) <= (this.#subject.measured?.sinceMs ?? 0)) ? ['average', 'p95'] : [];
      return own.map((row, at) => ({ label, spares, row: { [side]: 0, ...row }, size: isOlder ? increase(at) : toNumber(row[doubt]), atMs: msOf(row.start), lagMs: MINUTE_MS }));
    }));
  }

  /**
   * Returns the time by which the decoder had seen a report of every flow, if it had nothing to compare them with before.
   * @param {Records} records
   */
  async #learnedMs({ filter }) {
    const sinceMs = this.range.sinceMs - 2 * HOUR_MS;
    const firstMs = await firstStoredMs(this.#probes.searches, filter, sinceMs);
    return firstMs - sinceMs > HOUR_MS ? firstMs + MINUTE_MS : 0;
  }

  /** Finds the traffic that was stored in both directions without `mark_copies`. */
  async #unmarked() {
    const hasBoth = [...this.routers.values()].some((rows) => [0, 1].every((direction) => rows.some((row) => row.direction === direction)));
    if (!hasBoth) return [];
    const rows = await this.#probes.rows({ ...this.#flows(this.side), ...this.#buckets('366d'), by: ['exporter', 'in_if', 'out_if', 'direction'], sum: ['bytes'], top: GROUPS_MAX });
    return this.#shares(rows.filter((row) => row.direction === 1 && row.in_if && row.in_if !== row.out_if).flatMap((row) => {
      const originals = rows.filter((other) => other.direction === 0 && other.exporter === row.exporter && other.in_if === row.in_if && (other.out_if ? other.out_if === row.out_if : this.side === 'in_if'));
      return originals.length ? [{ label: 'may count twice', row, size: Math.min(toNumber(row.bytes), total(originals, 'bytes')) }] : [];
    }));
  }

  /**
   * Describes traffic that counts up to `seconds` too late. That changes an average only if it is from before the range.
   * @param {string} label @param {Row} row @param {number} seconds 0 if unknown. @returns {Omit<Fault, 'scope' | 'size'>}
   */
  #moved(label, row, seconds) {
    const atMs = msOf(row.start);
    return { label, row, atMs, spares: seconds && atMs - 1000 * seconds >= this.range.sinceMs ? ['average'] : [], detail: seconds ? duration(seconds) : undefined };
  }

  /** @param {typeof MISPLACED[number]} cause @returns {Promise<Fault[]>} */
  async #misplacedFlows({ label, field, test }) {
    const { end, spreadMs, field: summed } = this.#subject;
    if (!end.warnings.some((text) => text.includes('than `spread`'))) return [];
    const rows = await this.ownRows(test(spreadMs, this.range.sinceMs), { ...this.#buckets(), max: [field] });
    return rows.map((row) => ({ ...this.#moved(label, row, toNumber(row[`max_${field}`])), scope: 'group', size: toNumber(row[summed]) }));
  }

  /**
   * A row shows only that it has such a flow, which may be an idle session. The stored flows give their share of the
   * bytes. If they are gone, the whole row is in doubt.
   * @param {typeof MISPLACED[number]} cause
   */
  async #misplacedInRows({ label, field, test }) {
    const spreadMs = Number(this.#summary?.spread_ms || this.#summary?.every_ms);
    const flows = this.#flows(this.side);
    const pathsIn = async (/** @type {import('./series.js').Period} */ range) => (flows
      ? await this.#probes.rows({ ...flows, where: `${flows.where} and ${test(spreadMs, range.sinceMs)}`, ...times(range), by: ['exporter', 'in_if', 'out_if'], sum: ['bytes'], top: GROUPS_MAX })
      : []);
    if (!this.described) return this.#shares((await pathsIn(this.range)).map((row) => ({ label, row, size: toNumber(row.bytes), spares: ['average'] })));
    const search = { filter: this.described.topic, where: `max_${field} > ${spreadMs / 1000}`, by: ['exporter', 'in_if'], sum: ['bytes'] };
    const rows = await this.#probes.rows({ ...search, ...this.#buckets(), min: ['start'], max: ['end', `max_${field}`] });
    const windows = rows.flatMap((row) => [row.min_start, row.max_end].map(msOf)).filter(Boolean).sort((one, other) => one - other);
    if (windows.length === 0) return [];
    const sample = lastOf({ ...this.range, sinceMs: windows[0], untilMs: windows[windows.length - 1] + spreadMs }, SAMPLE_MS);
    const [paths, sampled] = [await pathsIn(sample), await this.#probes.rows({ ...search, ...times(sample) })].map((some) => Map.groupBy(some, (row) => interfaceOf(row, 'in_if')));
    return this.#shares(rows.flatMap((row) => {
      const key = interfaceOf(row, 'in_if');
      const error = { ...this.#moved(label, row, toNumber(row[`max_max_${field}`])), size: toNumber(row.bytes), lagMs: spreadMs };
      const sampledBytes = total(sampled.get(key) ?? [], 'bytes');
      return (sampledBytes && paths.get(key)?.map((path) => ({ ...error, row: path, size: (error.size * toNumber(path.bytes)) / sampledBytes }))) || [error];
    }));
  }

  /**
   * Estimates the traffic of a recent range that is still in the routers, from their latest long flows.
   * @returns {Promise<Fault[]>}
   */
  async #unreported() {
    const { range: { sinceMs, untilMs, nowMs }, field, isSettled } = this.#subject;
    if (this.#summary || (isSettled && nowMs - sinceMs >= HOUR_MS)) return [];
    const pastMs = isSettled ? HOUR_MS : nowMs - sinceMs;
    // The usual active timeout of a minute is no fault, and the views state that delay below the chart.
    const test = isSettled ? `long_duration > ${(nowMs - sinceMs) / 2000}` : longerThan(Math.max((untilMs - sinceMs) / 10, 1.5 * MINUTE_MS));
    return (await this.ownRows(test, { ...times({ sinceMs: nowMs - pastMs, untilMs: nowMs }), max: ['duration'] })).map((row) => {
      // On average, half of a timeout has passed since a flow's last report.
      const missingMs = Math.max(untilMs - Math.max(nowMs - 500 * toNumber(row.max_duration), sinceMs), 0);
      return { label: 'not yet reported', scope: 'group', row, size: (toNumber(row[field]) * missingMs) / pastMs, spares: isSettled ? [] : ['peak', 'p95'] };
    });
  }
}
