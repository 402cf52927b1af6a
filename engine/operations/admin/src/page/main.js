// Starts the application, and shows the view that the address names.

import { changed, currentPath, go, link, onNavigation, parameters, savedScrollY } from './address.js';
import { watchEngine } from './connection.js';
import { element, isPlainClick } from './dom.js';
import * as explore from './explore.js';
import * as links from './links.js';
import * as logs from './logs.js';
import * as overview from './overview.js';
import { focusedIds, restoreFocus, restoreScroll } from './position.js';
import * as senders from './senders.js';
import { LOCAL_ZONE, zone } from './time.js';

/**
 * @typedef {object} View
 * @property {string} path
 * @property {string} title
 * @property {(root: HTMLElement, signal: AbortSignal) => unknown} mount Draws the view, until the signal is aborted.
 * @property {Record<string, string>} [start] The parameters of its link in the navigation.
 */

/** @type {View[]} */
const VIEWS = [
  { path: '', title: 'Overview', mount: overview.mount },
  { path: 'explore', title: 'Explore', mount: explore.mount },
  { path: 'links', title: 'Links', mount: links.mount },
  { path: 'events', title: 'Logs', mount: logs.mount, start: { kind: 'syslog' } },
  { path: 'senders', title: 'Senders', mount: senders.mount },
  { path: 'engine', title: 'Engine', mount: overview.mountEngine },
];

const main = /** @type {HTMLElement} */ (document.querySelector('main'));
const zones = /** @type {HTMLSelectElement} */ (document.getElementById('zone'));
let mounted = new AbortController();

/** @param {View} current */
function showHeader(current) {
  // The time range is kept, so that you can look at one incident in several views.
  const range = Object.fromEntries(['range', 'since', 'until'].map((name) => [name, parameters().get(name)]));
  document.querySelector('nav')?.replaceChildren(...VIEWS.map((view) => element('a', {
    id: `view-${view.title.toLowerCase()}`,
    href: link(view.path, { ...view.start, ...range }),
    'aria-current': view === current && 'page',
  }, view.title)));
  zones.replaceChildren(...[...new Set(['UTC', LOCAL_ZONE, zone()])].map((name) => new Option(name, name)));
  zones.value = zone();
  document.title = current.path ? `${current.title} · EventStreamCore` : 'EventStreamCore';
}

function show() {
  const focused = document.activeElement;
  const ids = focusedIds();
  const view = VIEWS.find(({ path }) => path === currentPath()) ?? VIEWS[0];
  mounted.abort();
  mounted = new AbortController();
  showHeader(view);
  main.replaceChildren();
  view.mount(main, mounted.signal);
  restoreScroll(main, savedScrollY());
  if (focused && !focused.isConnected) restoreFocus(main, ids, mounted.signal);
}

document.addEventListener('click', (event) => {
  const anchor = event.target instanceof Element ? event.target.closest('a') : null;
  if (!anchor || anchor.download || !isPlainClick(event)) return;
  if (VIEWS.some(({ path }) => new URL(link(path), location.href).pathname === anchor.pathname)) {
    event.preventDefault();
    go(anchor.href);
  }
});
zones.addEventListener('change', () => go(changed({ tz: zones.value === 'UTC' ? null : zones.value })));
history.scrollRestoration = 'manual';
// A browser keeps a page for its Back button, together with its connections and its old results.
addEventListener('pagehide', () => mounted.abort());
addEventListener('pageshow', ({ persisted }) => persisted && show());
onNavigation(show);
watchEngine();
show();
