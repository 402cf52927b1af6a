// Requests data from the engine.

const TIMEOUT_MS = 8000;
/** Keeps the browser from asking for a new password in the background, where the request would time out. */
const HEADERS = { 'x-requested-with': 'page' };
const TEMPORARY_CODES = ['unreachable', 'busy', 'reloaded', 'shutting_down', 'subscription_failed', 'unavailable'];

/** A request that the engine has refused or stopped, or that has not reached it. */
export class ApiError extends Error {
  /** @param {string} message @param {string} code */
  constructor(message, code) {
    super(message);
    this.code = code;
  }
}

/** @param {unknown} error @param {string[]} codes */
export const hasCode = (error, ...codes) => error instanceof ApiError && codes.includes(error.code);

/** @param {unknown} error */
export const isTemporary = (error) => hasCode(error, ...TEMPORARY_CODES);

/** @param {string} why */
export const unreachable = (why) => new ApiError(why, 'unreachable');

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/** The time at which a search last received data. */
let receivedMs = -Infinity;

/** @param {unknown} error @returns {never} */
function failed(error) {
  if (error instanceof TypeError) throw unreachable('the connection failed');
  if (!(error instanceof DOMException && error.name === 'TimeoutError')) throw error;
  // A browser has only a few connections to a host, so a request can wait for long searches.
  throw performance.now() - receivedMs < TIMEOUT_MS ? new ApiError('Waiting for other searches', 'busy') : unreachable('it does not respond');
}

/** @param {string} path @param {RequestInit} options */
export async function request(path, options) {
  // A URL that is relative to an address with a password could not be fetched.
  const response = await fetch(new URL(path, location.origin + location.pathname), { ...options, headers: HEADERS }).catch(failed);
  if (response.ok) return response;
  const code = response.headers.get('eventstream-code');
  if (code) throw new ApiError((await response.text().catch(failed)).trim() || `HTTP status ${response.status}`, code);
  throw new ApiError(`a proxy responds with HTTP status ${response.status}`, response.status >= 500 ? 'unreachable' : 'refused');
}

/** @param {string} path @param {AbortSignal[]} signals */
export const getJson = async (path, ...signals) => (await request(path, { signal: AbortSignal.any([...signals, AbortSignal.timeout(TIMEOUT_MS)]) })).json().catch(failed);

/**
 * Yields the lines of a response as they arrive, several at a time.
 * @param {string} path @param {AbortSignal} signal @param {string} [body]
 */
export async function* getLines(path, signal, body) {
  const reader = (await request(path, { signal, body, method: body ? 'POST' : 'GET' })).body?.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ''; reader;) {
    const { value, done } = await reader.read().catch((error) => failed(signal.aborted ? signal.reason : error));
    if (done) return;
    receivedMs = performance.now();
    const lines = (rest + value).split('\n');
    rest = lines.pop() ?? '';
    yield lines;
  }
}

/** @param {number} ms @returns {Promise<void>} */
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
