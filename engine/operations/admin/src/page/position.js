// Keeps the keyboard's focus and the scroll position while a view is replaced. The new one draws its parts over time.

/**
 * Returns the id of the focused element and those of its ancestors, the nearest first.
 * @returns {string[]}
 */
export function focusedIds(node = document.activeElement) {
  return node ? [node.id, ...focusedIds(node.parentElement)].filter(Boolean) : [];
}

/**
 * Focuses the successor of a control, or else of the part around it, as soon as it is drawn, unless the user has moved on.
 * @param {HTMLElement} main @param {string[]} ids @param {AbortSignal} signal
 */
export function restoreFocus(main, ids, signal) {
  /** @type {Element | null} */
  let placed = document.body;
  function focus() {
    if (document.activeElement !== (placed?.isConnected ? placed : document.body)) return;
    const target = ids.map((id) => document.getElementById(id)).find((node) => node?.checkVisibility()) ?? main;
    target.focus({ preventScroll: true });
    // A table or a disabled link takes the focus only with this attribute.
    if (document.activeElement !== target) Object.assign(target, { tabIndex: -1 }).focus({ preventScroll: true });
    placed = document.activeElement;
  }
  const observer = new MutationObserver(focus);
  focus();
  observer.observe(main, { childList: true, subtree: true });
  signal.addEventListener('abort', () => observer.disconnect());
}

/**
 * Scrolls to a position, and makes room for it until the content arrives.
 * @param {HTMLElement} main @param {number} top
 */
export function restoreScroll(main, top) {
  main.style.minHeight = top ? `${top + innerHeight - main.offsetTop}px` : '';
  main.style.overflowAnchor = top ? 'none' : '';
  scrollTo(0, top);
}
