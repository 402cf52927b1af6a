// Finds the number of flows that each router lost within a time range.
//
// A loss is stored with the exports after it, each of which takes half of the rest. Near the ends of the range, it must
// therefore be moved back to the time in which the router was silent.

import { condition } from './filter.js';
import { msOf, total } from './probes.js';
import { times } from './query.js';
import { DAY_MS, toAddress } from './time.js';

/** @typedef {import('./probes.js').Probes} Probes */
/** @typedef {import('./evidence.js').Records} Records */

/** The usual active timeout, within which a working router exports something. */
const EXPORT_MS = 60_000;
/** The number of exports after which next to nothing of a loss remains. */
const TAIL_COUNT = 10;
/** The time on each side of the range in which the ends of an outage are searched. */
const OUTAGE_MAX_MS = DAY_MS;

/**
 * Returns the flows that a router lost before `edgeMs`, and that were stored after it. It was silent at `silentMs`.
 * @param {Probes} probes @param {Records} records @param {unknown} exporter @param {number} silentMs @param {number} edgeMs
 */
async function lostBefore(probes, { filter, where, summary }, exporter, silentMs, edgeMs) {
  const own = `${where} and ${condition('exporter', exporter)}`;
  // The rows of a summary are stored after their windows.
  const onSide = (/** @type {string} */ operator) => ({ filter, where: summary ? `${own} and start ${operator} ${toAddress(silentMs)}` : own });
  const next = await probes.event({ ...onSide('>='), ...times({ sinceMs: silentMs, untilMs: edgeMs + OUTAGE_MAX_MS }), limit: 1 });
  if (!next) return 0;
  const sinceMs = summary ? msOf(next.fields.get('start')) : next.ms;
  const exportMs = summary?.every_ms ?? EXPORT_MS;
  const losses = { filter, where: own, sum: ['lost_flows'] };
  const tail = await probes.rows({ ...losses, ...times({ sinceMs, untilMs: sinceMs + TAIL_COUNT * exportMs }), every: `${exportMs}ms` });
  // Another silence, or a loss that no longer shrinks, is a new fault. Only the last two halves are equal.
  const lastRow = tail.find((row, at) => tail[at + 1]?.start !== row.end || (at > 1 && Number(tail[at + 1].lost_flows) >= Number(tail[at - 1].lost_flows)));
  const after = { sinceMs: Math.max(sinceMs, edgeMs), untilMs: msOf(lastRow?.end) };
  const lost = after.sinceMs < after.untilMs ? total(await probes.rows({ ...losses, ...times(after) }), 'lost_flows') : 0;
  if (lost <= 0) return 0;
  const [first] = await probes.rows({ filter, where: own, ...times({ sinceMs, untilMs: sinceMs + exportMs / 2 }), max: ['start'] });
  const last = await probes.event({ ...onSide('<'), ...times({ sinceMs: edgeMs - OUTAGE_MAX_MS, untilMs: next.ms }), last: 1 });
  const fromMs = !last ? edgeMs - OUTAGE_MAX_MS : summary ? msOf(last.fields.get('end')) : last.ms;
  const untilMs = Math.min(msOf(first?.max_start) || sinceMs, sinceMs);
  return fromMs < edgeMs ? (lost * (edgeMs - fromMs)) / (Math.max(untilMs, edgeMs) - fromMs) : 0;
}

/**
 * Returns a row for each router and each of the intervals before a time in which it has exported.
 * @param {Probes} probes @param {Records} records @param {number} untilMs
 */
function activityBefore(probes, { filter, summary }, untilMs) {
  const exportMs = summary?.every_ms ?? EXPORT_MS;
  return probes.rows({ filter, ...times({ sinceMs: untilMs - (TAIL_COUNT + 1) * exportMs, untilMs }), every: `${exportMs}ms`, by: ['exporter'] });
}

/**
 * @param {Probes} probes @param {Records} records @param {import('./series.js').Period} range
 * @param {Map<unknown, import('./probes.js').Row[]>} routers The sums of each router in the range.
 */
export async function loadLosses(probes, records, { sinceMs, untilMs, nowMs }, routers) {
  const lost = new Map([...routers].map(([exporter, rows]) => [exporter, total(rows, 'lost_flows')]));
  const exportMs = records.summary?.every_ms ?? EXPORT_MS;
  /** @param {unknown[]} exporters @param {number} edgeMs @param {number} sign */
  async function move(exporters, edgeMs, sign) {
    if (exporters.length === 0 || edgeMs < OUTAGE_MAX_MS) return;
    const active = new Set((await activityBefore(probes, records, edgeMs + exportMs)).map((row) => `${row.exporter} ${msOf(row.start)}`));
    const starts = Array.from({ length: TAIL_COUNT }, (_, age) => edgeMs - (edgeMs % exportMs) - age * exportMs);
    for (const exporter of exporters) {
      const silentMs = starts.find((ms) => !active.has(`${exporter} ${ms}`));
      if (silentMs) lost.set(exporter, (lost.get(exporter) ?? 0) + sign * await lostBefore(probes, records, exporter, silentMs, edgeMs));
    }
  }
  // A router can be silent for the whole range.
  const known = untilMs + exportMs < nowMs ? [...new Set([...routers.keys(), ...(await activityBefore(probes, records, nowMs)).flatMap((row) => row.exporter ?? [])])] : [];
  await move(known, untilMs, 1);
  await move([...lost.keys()].filter((exporter) => Number(lost.get(exporter)) > 0), sinceMs, -1);
  return lost;
}
