// Reads and changes the address, which holds the whole state of the application.
// All links are relative, so that a reverse proxy can serve the page under a prefix.

/**
 * New values of parameters. An empty or missing value removes the parameter.
 * @typedef {Record<string, string | number | string[] | null | undefined>} Changes
 */

export const parameters = () => new URLSearchParams(location.search);
export const currentPath = () => location.pathname.slice(location.pathname.lastIndexOf('/') + 1);

/** @param {string} path @param {URLSearchParams} values @param {Changes} changes */
function address(path, values, changes) {
  for (const [name, value] of Object.entries(changes)) {
    values.delete(name);
    for (const each of [value ?? ''].flat()) if (each !== '') values.append(name, String(each));
  }
  const query = values.toString().replaceAll('%3A', ':').replaceAll('%2F', '/').replaceAll('%2C', ',');
  return `./${path}${query && '?'}${query}`;
}

/**
 * Returns the address of a view. It keeps only the time zone.
 * @param {string} path @param {Changes} values
 */
export const link = (path, values = {}) => address(path, new URLSearchParams(), { ...values, tz: parameters().get('tz') });

/**
 * Returns the current address with some changes.
 * @param {Changes} changes
 */
export const changed = (changes) => address(currentPath(), parameters(), changes);

/**
 * Changes the address, without drawing the view again.
 * @param {Changes} changes
 */
export const remember = (changes) => history.replaceState(history.state, '', changed(changes));

/**
 * Shows the view at an address. If that is the current one, it is refreshed.
 * @param {string} href
 */
export function go(href) {
  const { pathname, search } = new URL(href, location.origin + location.pathname);
  history.replaceState({ scrollY }, '');
  if (pathname + search !== location.pathname + location.search) history.pushState(null, '', pathname + search);
  dispatchEvent(new PopStateEvent('popstate'));
}

/** Returns the position to which this view was scrolled when the user left it. @returns {number} */
export const savedScrollY = () => history.state?.scrollY ?? 0;

/** @param {() => void} listener */
export const onNavigation = (listener) => addEventListener('popstate', listener);
