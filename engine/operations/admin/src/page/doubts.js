// Weighs the evidence against each traffic figure. A cause that can change it by 5 % gets a mark and a notice.

import { element } from './dom.js';
import { Evidence, GROUPS_MAX } from './evidence.js';
import { fieldsOf } from './filter.js';
import { counted } from './format.js';
import { msOf, Probes, total } from './probes.js';
import { times } from './query.js';
import { sum } from './rates.js';
import { firstStoredMs, toNumber, totalsOf } from './series.js';
import { summaryOf } from './sources.js';
import { timeText } from './time.js';

/** @typedef {import('./probes.js').Row} Row */
/** @typedef {import('./evidence.js').Subject} Subject */
/** @typedef {import('./evidence.js').Fault} Fault */
/** @typedef {'average' | 'peak' | 'p95'} Statistic */
/** @typedef {{label: string, text: string}} Doubt */
/** @typedef {{label: string, text?: string, faults?: Pick<Fault, 'row' | 'detail'>[]}} Finding It has a text, or is one of the `CAUSES`. */
/**
 * The statistics of a group or link. Rates are amounts per second.
 * @typedef {Record<Statistic, number> & {total: number, peakMs: number, owns: (row: Row) => boolean, parts?: Row[], isRest?: boolean, isTotal?: boolean}} Figure
 */

/** @type {Record<string, string>} The explanation of each cause that belongs to routers, by its label. */
const CAUSES = {
  'lost exports': 'Exports were lost, so the figures are too low for ROUTERS. Check the path to the collector, and its findings.',
  'unknown sampling rate': 'The sampling rate is unknown, and taken to be 1, for ROUTERS. Set `default_sampling_rate`, to 1 if there is no sampling.',
  'long flows': "Flows are longer than `spread`, so peaks and percentiles are too high for ROUTERS. Shorten the active timeout, or raise a summary's `spread`.",
  'late exports': "Flows arrived too late to count at their own times, so peaks may be too high for ROUTERS. Check for a relay's backlog or a wrong clock.",
  'not yet reported': 'Long flows are reported late, so recent traffic may be missing for ROUTERS. Choose a longer range, or shorten the active timeout.',
  'unmatched copies': 'Ingress and egress records do not match, so traffic may count twice or be missing for ROUTERS. Export only ingress, on all interfaces.',
  'first reports': 'The engine was still learning which records are copies, so the first minute of stored traffic may count twice for ROUTERS. Choose a later range.',
  'may count twice': 'Ingress and egress records of the same traffic were stored without marks, so it counts twice for ROUTERS. Check that the input has `mark_copies`.',
};
const SEVERAL_ROUTERS = "Traffic counts at each router that it passes. Select one exporter, or for totals, mark the edge of your network with the input's `external`, which applies only to new traffic.";
const FEW_SAMPLES = {
  label: 'few samples',
  text: 'The marked figures rest on too few samples, and have a standard error of over 5 %. Choose a longer range or larger groups, or sample more packets.',
};
/** The relative error from which a figure is marked. */
const ERROR_MIN = 0.05;
const NAMED_MAX = 5;
const GAP_WARNING = /^(summary rows|flows) may be missing/;

/**
 * Returns the warnings of a search, except for those that `findDoubts` weighs.
 * @param {import('./search.js').End} end
 */
export const otherWarnings = ({ warnings, matched }) => warnings.filter((text) => !matched || !(GAP_WARNING.test(text) || text.includes('passes two routers')));

/** @param {Subject} subject */
const spanOf = ({ range }) => range.untilMs - range.sinceMs;

/**
 * Returns the findings of the search itself, which concern all routers.
 * @param {Subject} subject @returns {Finding[]}
 */
function searchFindings(subject) {
  const { end: { warnings, incomplete }, range } = subject;
  const gaps = warnings.filter((text) => GAP_WARNING.test(text));
  const lengths = gaps.flatMap((text) => {
    const [, from, until] = / from (\S+) to (\S+),/.exec(text) ?? [];
    return from ? [Math.min(msOf(until) || Infinity, range.untilMs) - Math.max(msOf(from), range.sinceMs)] : [];
  });
  // The search names only the newest gaps, which stand for the others.
  const missingMs = sum(lengths) * (1 + Number(/ at (\d+) earlier/.exec(gaps.join())?.[1] ?? 0) / lengths.length);
  return [
    ...(missingMs >= ERROR_MIN * spanOf(subject) ? gaps.map((text) => ({ label: text.startsWith('flows') ? 'missing flows' : 'missing rows', text })) : []),
    ...warnings.filter((text) => text.startsWith('the sum mixes')).map((text) => ({ label: 'may count twice', text })),
    ...incomplete.map(({ message }) => ({ label: 'incomplete', text: `Incomplete: ${message}` })),
  ];
}

/** The evidence about the figures of one search. */
class Assessment {
  /** @type {Map<unknown, Fault[]>} By router. */
  #faults = new Map();
  #probes;
  #subject;
  #evidence;
  #needsInterfaces = false;

  /** @param {Probes} probes @param {Subject} subject */
  constructor(probes, subject) {
    this.#probes = probes;
    this.#subject = subject;
    this.#evidence = new Evidence(probes, subject);
  }

  async load() {
    const faults = await this.#evidence.collect();
    this.#faults = Map.groupBy(faults, ({ row }) => row.exporter);
    this.#needsInterfaces = faults.some(({ scope }) => scope === 'interface');
    return this;
  }

  /**
   * Returns the amounts of a figure at each router, or at each interface if a fault needs that.
   * @param {Figure} figure @returns {Promise<Row[]>}
   */
  async #partsOf({ owns, isRest, isTotal }) {
    const { routers, side } = this.#evidence;
    const sums = [...routers.values()].flat();
    const isExact = this.#faults.size === 0 && sums.every((row) => row.sampling_rate === 1);
    if (isExact && (!isTotal || routers.size === 1 || await this.#hasEdge())) return sums;
    const load = (/** @type {string[]} */ by) => this.#evidence.ownRows('', { sum: ['bytes', 'packets'] }, this.#needsInterfaces ? [...by, side] : by);
    const all = await load(isExact ? [] : this.#subject.by);
    const own = all.length >= GROUPS_MAX && (isRest || isTotal) ? [] : all.filter(owns);
    const parts = (own.length ? own : await load([])).filter((part) => part.exporter);
    return parts.length ? parts : sums;
  }

  /** Returns whether the whole range was stored with the marks of `external`. */
  async #hasEdge() {
    const { isAtEdge, described, routers } = this.#evidence;
    const rows = [...routers.values()].flat();
    if (!isAtEdge) return false;
    if (!described) return total(rows.filter((row) => !row.uncounted && !row.in_external && !row.out_external), 'bytes') <= ERROR_MIN * total(rows, 'bytes');
    const firstMs = (/** @type {object} */ more) => firstStoredMs(this.#probes.searches, described.topic, this.#subject.range.sinceMs, more);
    return !described.by.includes('in_external') || await firstMs({ where: 'in_external' }) <= await firstMs({}) + 1.5 * described.every_ms;
  }

  /**
   * Returns the faults of a figure's routers, with the amount by which each changes its total.
   * @param {Figure} figure @param {Row[]} parts
   */
  #errors({ total: whole, owns }, parts) {
    const { field } = this.#subject;
    const { side } = this.#evidence;
    const scale = whole / total(parts, field);
    const routers = Map.groupBy(parts, (part) => part.exporter);
    return [...this.#faults].flatMap(([exporter, faults]) => {
      const own = routers.get(exporter) ?? [];
      const interfaces = Map.groupBy(own, (part) => part[side] ?? 0);
      const amount = total(own, field);
      const amountAt = (/** @type {Fault} */ { scope, row }) => (scope === 'router' ? amount : total(interfaces.get(row[side] ?? 0) ?? [], field));
      return faults.filter(({ scope, row }) => (scope === 'group' ? owns(row) : amount > 0))
        .map((fault) => ({ ...fault, size: fault.size * (fault.scope === 'group' ? 1 : scale * amountAt(fault)) })).filter(({ size }) => size > 0);
    });
  }

  /**
   * Returns whether the errors of one cause can change a statistic enough.
   * @param {Fault[]} errors @param {Figure} figure @param {Statistic} statistic
   */
  #matters(errors, figure, statistic) {
    const { bucketMs, range } = this.#evidence;
    const lasting = errors.filter(({ atMs }) => statistic === 'average' || atMs === undefined);
    if (total(lasting, 'size') > ERROR_MIN * figure.total) return true;
    if (statistic === 'average') return false;
    const amountMin = (ERROR_MIN * figure[statistic] * this.#subject.stepMs) / 1000;
    const buckets = [...Map.groupBy(errors, ({ atMs }) => atMs)].flatMap(([atMs, own]) => (atMs !== undefined && total(own, 'size') >= amountMin ? [{ atMs, lagMs: own[0].lagMs ?? 0 }] : []));
    if (statistic === 'peak') return buckets.some(({ atMs, lagMs }) => atMs - lagMs < figure.peakMs + this.#subject.stepMs && figure.peakMs < atMs + bucketMs);
    // The percentile ignores a twentieth of the intervals.
    return 20 * buckets.length * bucketMs > range.untilMs - range.sinceMs;
  }

  /**
   * Returns whether sampling makes a statistic too uncertain. The standard error of n samples is 1 / √n.
   * @param {Figure} figure @param {Row[]} parts @param {Statistic} statistic
   */
  async #hasFewSamples(figure, parts, statistic) {
    const { query, field, stepMs, spreadMs } = this.#subject;
    const perSample = sum(parts.map((part) => {
      const rows = this.#evidence.routers.get(part.exporter) ?? [];
      const skipped = sum(rows.map((row) => toNumber(row.packets) * (toNumber(row.sampling_rate ?? 1) - 1))) / total(rows, 'packets');
      const sized = part.packets ? [part] : rows;
      return (toNumber(part[field]) * skipped * total(sized, field)) / total(sized, 'packets') || 0;
    })) / total(parts, field);
    const isFew = (/** @type {number} */ ms) => figure[statistic] > 0 && (figure[statistic] * ms) / 1000 < perSample / ERROR_MIN ** 2;
    // Noise would have raised a peak above the average.
    const ms = Math.abs(figure[statistic] / figure.average - 1) < ERROR_MIN || statistic === 'average' ? spanOf(this.#subject) : stepMs;
    if (!isFew(ms) || !spreadMs || summaryOf(query) || ms >= this.#subject.delayMs) return isFew(ms);
    // An interval's part of a longer flow rests on all samples of that flow.
    const [rate, factor] = field === 'bytes' ? ['bits_per_s', 8] : ['packets_per_s', 1];
    const long = (await this.#evidence.ownRows(`duration > ${ms / 1000}`, { sum: [field, rate] })).filter(figure.owns);
    const longShare = Math.min(total(long, field) / total(parts, field), 1);
    return !longShare || isFew(ms / (1 - longShare + (longShare * ms * total(long, rate)) / (1000 * factor * total(long, field))));
  }

  /**
   * Returns the routers that lost everything, if a total lacks enough without them.
   * @returns {Finding[]}
   */
  #absentRouters() {
    const { routers, lostFlows } = this.#evidence;
    const absent = [...lostFlows].filter(([exporter, lost]) => lost > 0 && !routers.has(exporter));
    const isFiltered = fieldsOf(this.#subject.query.where).some((name) => /^(exporter|source|topic|(in|out|\*)_if)/.test(name));
    const matters = sum(absent.map(([, lost]) => lost)) > ERROR_MIN * total([...routers.values()].flat(), 'count');
    return matters && !isFiltered ? [{ label: 'lost exports', faults: absent.map(([exporter]) => ({ row: { exporter }, detail: 'all' })) }] : [];
  }

  /** @param {Figure} figure @param {Statistic} statistic @returns {Promise<Finding[]>} */
  async #olderRows({ peakMs }, statistic) {
    const { described, range } = this.#evidence;
    const newest = described && await this.#probes.event({ filter: described.topic, ...times(range), where: 'not lost_flows', last: 1 });
    const endMs = msOf(newest?.fields.get('end'));
    if (!(endMs > (statistic === 'peak' ? peakMs : range.sinceMs + ERROR_MIN * spanOf(this.#subject)))) return [];
    const effect = 'They may count traffic twice, at ingress and egress or at each router, and a filter on `exporter` may miss them.';
    return [{ label: 'older rows', text: `The summary rows until ${timeText(endMs)} are from an earlier configuration. ${effect}` }];
  }

  /** @param {Figure} figure @param {Statistic[]} statistics @returns {Promise<Finding[][]>} */
  async of(figure, statistics) {
    const parts = figure.parts ?? await this.#partsOf(figure);
    if (figure.isTotal && parts.some(({ exporter }) => exporter !== parts[0].exporter) && !await this.#hasEdge()) {
      this.#probes.searches.advise('traffic may count twice across routers', SEVERAL_ROUTERS);
    }
    const errors = this.#errors(figure, parts);
    return Promise.all(statistics.map(async (statistic) => [
      ...[...Map.groupBy(errors.filter(({ spares }) => !spares?.includes(statistic)), ({ label }) => label)].filter(([, own]) => this.#matters(own, figure, statistic)).map(([label, own]) => {
        // Name the routers that suffice by themselves, if there are any.
        const routers = [...Map.groupBy(own, ({ row }) => row.exporter).values()];
        const sufficient = routers.filter((some) => this.#matters(some, figure, statistic));
        return { label, faults: (sufficient.length ? sufficient : routers).map(([first]) => first) };
      }),
      ...(figure.isTotal ? this.#absentRouters() : []),
      ...await this.#olderRows(figure, statistic),
      ...(await this.#hasFewSamples(figure, parts, statistic) ? [FEW_SAMPLES] : []),
    ]));
  }
}

/** @param {Finding[]} findings They have the same cause. */
function explain(findings) {
  const [{ label, text }] = findings;
  if (text) return text[0].toUpperCase() + text.slice(1);
  const routers = new Map(findings.flatMap(({ faults = [] }) => faults).map(({ row, detail }) => [row.exporter ?? 'a router', detail]));
  const names = [...routers].slice(0, NAMED_MAX).map(([exporter, detail]) => (detail ? `${exporter} (${detail})` : exporter)).join(', ');
  return CAUSES[label].replace('ROUTERS', () => names + (routers.size > NAMED_MAX ? ` and ${counted(routers.size - NAMED_MAX, 'other router')}` : ''));
}

/**
 * Returns the doubts about each statistic of each figure, and shows one notice for each cause.
 * @param {import('./search.js').Searches} searches @param {Statistic[]} statistics @param {(Subject & {figures: Figure[]})[]} subjects
 * @returns {Promise<Doubt[][][]>}
 */
export async function findDoubts(searches, statistics, subjects) {
  const probes = new Probes(searches);
  const findings = (await Promise.all(subjects.map(async (subject) => {
    const common = searchFindings(subject);
    const assessment = subject.figures.length > 0 && /^(bytes|packets)$/.test(subject.field) ? await new Assessment(probes, subject).load() : undefined;
    return Promise.all(subject.figures.map(async (figure) => {
      const own = await assessment?.of(figure, statistics);
      return statistics.map((_, at) => [...common, ...own?.[at] ?? []]);
    }));
  }))).flat();
  for (const same of Map.groupBy(findings.flat(2), ({ label, text }) => text ?? label).values()) searches.notify('warning', explain(same));
  return findings.map((figure) => figure.map((own) => own.map((finding) => ({ label: finding.label, text: explain([finding]) }))));
}

/**
 * Returns the doubts about each group of a series, and then about their total.
 * @param {import('./search.js').Searches} searches @param {Statistic[]} statistics
 * @param {import('./series.js').Series & Pick<Subject, 'query' | 'by' | 'field' | 'isSettled'>} series
 */
export function groupDoubts(searches, statistics, series) {
  const { by, groups, describe } = series;
  const keyOf = (/** @type {Row} */ row) => JSON.stringify(by.map((name) => row[`by_${name}`] ?? row[name] ?? null));
  const keys = groups.map(({ key }) => JSON.stringify(key));
  /** @type {Figure[]} */
  const figures = groups.map(({ key, amounts }, at) => (
    { ...describe(amounts), isRest: !key, isTotal: groups.length === 1 && !by.includes('exporter'), owns: (row) => (key ? keyOf(row) === keys[at] : !keys.includes(keyOf(row))) }));
  if (groups.length > 1) figures.push({ ...describe(totalsOf(groups)), isTotal: true, owns: () => true });
  // The time without stored events would make errors look small, and samples many.
  const firstMs = series.edges[Math.max(totalsOf(groups).findIndex(Boolean), 0)];
  const range = series.isClipped ? { ...series.range, sinceMs: Math.min(firstMs, series.measured.sinceMs) } : series.range;
  return findDoubts(searches, statistics, [{ ...series, range, figures }]);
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
