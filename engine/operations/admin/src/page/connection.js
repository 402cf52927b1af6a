// The one way in which all views load, fail and retry, and the notice about the engine's state above them.

import { getJson, hasCode, isTemporary, messageOf, sleep } from './api.js';
import { button, notice, update } from './dom.js';

const CHECK_INTERVAL_MS = 1000;
const RETRY_MS = 1000;
const TICK_MS = 100;
const LOGIN_CODES = ['auth_required', 'too_many_attempts'];
const LOGIN_ADVICE = 'The engine does not accept your token: it is wrong, or its user was removed. Enter a valid token as the password, with any user name.';
/** @type {Record<string, string>} */
const STATE_NOTICES = {
  paused: 'The engine is paused, so no new events appear until it resumes.',
  draining: 'The engine is shutting down.',
};

/** @type {unknown} The reason why no request can succeed. */
let outage;
let state = 'running';
/** Number of times that the engine has returned, or changed its inputs or storage. */
let changeCount = 0;

/** Returns whether new events can appear. */
export const isRunning = () => !outage && !(state in STATE_NOTICES);

/**
 * Returns whether an error affects every request. The notice above the view then explains it.
 * @param {unknown} error
 */
export const isOutage = (error) => hasCode(error, 'unreachable', ...LOGIN_CODES);

const isLoggedOut = () => hasCode(outage, ...LOGIN_CODES);

function stateNotices() {
  if (hasCode(outage, 'unreachable')) return [notice('problem', `No connection to the engine: ${messageOf(outage)}. The data below is out of date, and reloads when the engine is back.`)];
  if (outage) return [notice('problem', `${hasCode(outage, 'auth_required') ? LOGIN_ADVICE : `Login failed: ${messageOf(outage)}.`} `, button('login', 'Log in again', () => location.reload()))];
  return state in STATE_NOTICES ? [notice('warning', STATE_NOTICES[state])] : [];
}

/** @param {unknown} error */
function setOutage(error) {
  if (isLoggedOut()) return;
  outage = error;
  document.querySelector('main')?.classList.toggle('stale', Boolean(outage));
  update(/** @type {HTMLElement} */ (document.getElementById('engine')), stateNotices());
}

/** Checks the engine for as long as the page is open. It stops at a failed login, because more could lock the user out. */
export async function watchEngine() {
  let known = '';
  for (; !isLoggedOut(); await sleep(CHECK_INTERVAL_MS)) {
    if (document.hidden) continue;
    // Any other refusal shows that the engine is there.
    const now = await getJson('events/sources').catch((error) => ({ error, state }));
    /** @type {string} */
    const sources = now.error ? known : JSON.stringify(now.sources);
    if (!isOutage(now.error) && (outage || sources !== (known || sources))) changeCount += 1;
    known = sources;
    state = now.state;
    setOutage(isOutage(now.error) ? now.error : undefined);
  }
}

/**
 * Waits for some time, and for as long as the page is hidden or the engine is away. Returns `false` as soon as the view
 * must be reloaded or was left.
 * @param {number} ms @param {AbortSignal} signal
 */
export async function pause(ms, signal, knownCount = changeCount) {
  const dueMs = performance.now() + ms;
  const isCurrent = () => changeCount === knownCount;
  while (!signal.aborted && (document.hidden || outage || (isCurrent() && performance.now() < dueMs))) await sleep(TICK_MS);
  return !signal.aborted && isCurrent();
}

/**
 * Calls `load` until the signal is aborted: again after the time that it returns, after a temporary failure, and whenever
 * the engine has been away.
 * @param {AbortSignal} signal @param {() => Promise<number>} load @param {(error: unknown) => void} [onError]
 */
export async function keepLoaded(signal, load, onError) {
  while (!signal.aborted) {
    const knownCount = changeCount;
    const pauseMs = await load().catch((error) => {
      if (signal.aborted) return 0;
      if (isOutage(error)) setOutage(error);
      onError?.(error);
      return isTemporary(error) ? RETRY_MS : Infinity;
    });
    await pause(pauseMs, signal, knownCount);
  }
}
