// The Overview: the engine's health and traffic right now.

import { alerts } from './alerts.js';
import { getJson, messageOf, poll } from './api.js';
import { element } from './dom.js';
import { findings } from './findings.js';
import { duration, measure, short } from './format.js';
import { details, pipeline } from './pipeline.js';
import { summaries } from './summaries.js';
import { traffic } from './traffic.js';

/**
 * The response of `/overview`.
 * @typedef {object} Overview
 * @property {string} state
 * @property {number} seconds
 * @property {number} bits_per_s
 * @property {number} in_flight
 * @property {number} dead_letters_held
 * @property {number} latency_p50_ns
 * @property {number} latency_p99_ns
 * @property {string} latency_span
 * @property {import('./findings.js').Finding[]} findings
 */
/** @typedef {{node: HTMLElement, show?: (overview: Overview & import('./pipeline.js').Activity) => void}} Panel */

/** @type {((signal: AbortSignal) => Panel)[]} The sections, from top to bottom. */
const PANELS = [
  findings,
  alerts,
  traffic,
  pipeline,
  summaries,
  details,
];
const POLL_INTERVAL_MS = 1000;

/** @param {Overview} now */
function statusText(now) {
  const [p50, p99] = [now.latency_p50_ns, now.latency_p99_ns].map((ns) => (ns / 1e3).toFixed(0));
  return `${now.state} for ${duration(now.seconds)} · ${measure(now.bits_per_s, 'bit/s')} received · ${short(now.in_flight)} in flight · `
    + `${short(now.dead_letters_held)} dead letters · ${now.latency_span} p50 ${p50} µs, p99 ${p99} µs`;
}

/** @param {HTMLElement} root @param {AbortSignal} signal */
export function mount(root, signal) {
  const panels = PANELS.map((create) => create(signal));
  const status = element('p', { id: 'summary', class: 'quiet' }, 'Connecting');
  const body = element('div', {}, ...panels.map(({ node }) => node));
  root.append(status, body, element('footer', {}, 'Rates are measured over the last second. ',
    element('a', { href: 'metrics' }, 'Metrics'), ' · ', element('a', { href: 'report' }, 'Report as JSON')));
  poll(signal, POLL_INTERVAL_MS, async () => {
    const now = await getJson('overview', signal);
    [status.textContent, status.className, body.className] = [statusText(now), 'quiet', ''];
    for (const panel of panels) panel.show?.(now);
  }, (error) => {
    status.textContent = `No connection to the engine: ${messageOf(error)}. The data below may be out of date.`;
    [status.className, body.className] = ['finding problem', 'stale'];
  });
}
