// Requests data from the engine.

const TIMEOUT_MS = 8000;

/** A request that the engine has refused or stopped. */
export class ApiError extends Error {
  /** @param {string} message @param {string} code @param {number} [status] */
  constructor(message, code, status) {
    super(message);
    this.code = code;
    this.status = status;
  }
}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/**
 * Resolves a path. A URL that is relative to an address with a password could not be fetched.
 * @param {string} path
 */
export const url = (path) => new URL(path, location.origin + location.pathname);

/** @param {string} path @param {AbortSignal} signal @param {string} [body] */
async function get(path, signal, body) {
  const response = await fetch(url(path), { signal, body, method: body ? 'POST' : 'GET' });
  if (response.ok) return response;
  throw new ApiError((await response.text()).trim() || `HTTP status ${response.status}`, 'refused', response.status);
}

/** @param {string} path @param {AbortSignal} signal */
export const getJson = async (path, signal) => (await get(path, AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]))).json();

/**
 * Yields the lines of a response as they arrive, several at a time.
 * @param {string} path @param {AbortSignal} signal @param {string} [body]
 */
export async function* getLines(path, signal, body) {
  const reader = (await get(path, signal, body)).body?.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ''; reader;) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = (rest + value).split('\n');
    rest = lines.pop() ?? '';
    yield lines;
  }
}

/** @param {number} ms */
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Calls `refresh` repeatedly while the page is visible, until the signal is aborted.
 * @param {AbortSignal} signal @param {number} intervalMs @param {() => Promise<unknown>} refresh
 * @param {(error: unknown) => void} [onError]
 */
export async function poll(signal, intervalMs, refresh, onError) {
  while (!signal.aborted) {
    if (!document.hidden) await refresh().catch((error) => signal.aborted || onError?.(error));
    await sleep(intervalMs);
  }
}
