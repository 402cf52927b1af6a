// The two views that follow the engine's state: the Overview of findings, traffic and logs, and the Engine's internals.

import { alerts } from './alerts.js';
import { getJson, messageOf } from './api.js';
import { isOutage, keepLoaded } from './connection.js';
import { element } from './dom.js';
import { findings } from './findings.js';
import { duration, latency, measure, short } from './format.js';
import { details, pipeline } from './pipeline.js';
import { summaries } from './summaries.js';
import { traffic } from './traffic.js';

/**
 * The response of `/overview`.
 * @typedef {object} Overview
 * @property {string} state
 * @property {number} state_seconds
 * @property {number} bits_per_s
 * @property {number} in_flight
 * @property {number} dead_letters_held
 * @property {number} latency_p50_ns
 * @property {number} latency_p99_ns
 * @property {string} latency_span
 * @property {import('./findings.js').Finding[]} findings
 * @property {[seconds: number, finding: import('./findings.js').Finding][]} recent_losses With the time since each was last active.
 */
/** @typedef {{node: HTMLElement, show?: (overview: Overview & import('./pipeline.js').Activity) => void}} Panel */

const POLL_INTERVAL_MS = 1000;

/** @param {Overview} now */
const stateText = (now) => `${now.state} for ${duration(now.state_seconds)}`;

/** @param {Overview} now */
function activityText(now) {
  const [p50, p99] = [now.latency_p50_ns, now.latency_p99_ns].map(latency);
  return `${stateText(now)} · ${measure(now.bits_per_s, 'bit/s')} received · ${short(now.in_flight)} in flight · `
    + `${short(now.dead_letters_held)} dead letters · ${now.latency_span} p50 ${p50}, p99 ${p99}`;
}

/** @param {HTMLElement} root @param {Panel[]} panels @param {(now: Overview) => string} statusText @param {AbortSignal} signal */
function showPanels(root, panels, statusText, signal) {
  const status = element('p', { id: 'summary', class: 'quiet' }, 'Connecting');
  const body = element('div', {}, ...panels.map(({ node }) => node));
  root.append(status, body);
  keepLoaded(signal, async () => {
    const now = await getJson('overview', signal);
    [status.textContent, status.className, body.className] = [statusText(now), 'quiet', ''];
    for (const panel of panels) panel.show?.(now);
    return POLL_INTERVAL_MS;
  }, (error) => {
    if (isOutage(error)) return;
    status.textContent = `${messageOf(error)}. The data below may be out of date.`;
    [status.className, body.className] = ['finding problem', 'stale'];
  });
}

/** @param {HTMLElement} root @param {AbortSignal} signal */
export function mount(root, signal) {
  // Summaries are all that there is to show of an input that stores no records.
  const panels = [findings(), alerts(signal), traffic(signal), summaries(signal, (source) => !source?.topic)];
  showPanels(root, panels, stateText, signal);
}

/** @param {HTMLElement} root @param {AbortSignal} signal */
export function mountEngine(root, signal) {
  showPanels(root, [pipeline(), details(), summaries(signal, (source) => Boolean(source?.topic))], activityText, signal);
  root.append(element('footer', {}, 'Rates are measured over the last second. ', element('a', { href: 'metrics' }, 'Metrics'), ' · ', element('a', { href: 'report' }, 'Report as JSON')));
}
