// Builds elements. Strings always become text, so nothing that a sender wrote is parsed as HTML.

/** @typedef {Node | string} Child */

/**
 * Creates an element. A function becomes an event listener, and `false` or `undefined` omits an attribute.
 * @template {keyof HTMLElementTagNameMap} Name
 * @param {Name} name
 * @param {Record<string, string | number | boolean | undefined | ((event: Event) => void)>} attributes
 * @param {Child[]} children
 * @returns {HTMLElementTagNameMap[Name]}
 */
export function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (typeof value === 'function') made.addEventListener(key.slice('on'.length), value);
    else if (value !== false && value !== undefined) made.setAttribute(key, value === true ? '' : String(value));
  }
  made.append(...children);
  return made;
}

/** @param {string} title @param {Child[]} children */
export const card = (title, ...children) => element('section', { class: 'card', 'aria-label': title }, element('h2', {}, title), ...children);

/**
 * Shows the parts of a message that are in backticks as code.
 * @param {string} text @returns {Child[]}
 */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? element('code', {}, part) : part));

/** @param {'warning' | 'problem' | 'hint'} severity @param {string} text @param {Child[]} children */
export const notice = (severity, text, ...children) => element('p', { class: `finding ${severity}` }, ...withCode(text), ...children);

/** @param {string} id @param {string} text @param {() => unknown} onclick */
export const button = (id, text, onclick) => element('button', { id, type: 'button', onclick }, text);

/**
 * Returns whether a click on a link should open it in this tab.
 * @param {Event} event
 */
export const isPlainClick = (event) => event instanceof MouseEvent && !(event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey);

/**
 * Returns whether the user is selecting text in an element, which an update would interrupt.
 * @param {Element} node
 */
export function hasSelection(node) {
  const selection = getSelection();
  return selection !== null && !selection.isCollapsed && selection.containsNode(node, true);
}

/**
 * Replaces the children that differ from `children`. The others stay, with the focus and any click in progress.
 * @param {Element} parent @param {Element[]} children
 */
export function update(parent, children) {
  children.forEach((child, index) => {
    const old = parent.children[index];
    if (!old) parent.append(child);
    else if (old.isEqualNode(child)) return;
    else if (old.cloneNode().isEqualNode(child.cloneNode()) && [old, child].every(hasOnlyElements)) update(old, [...child.children]);
    else old.replaceWith(child);
  });
  while (parent.children.length > children.length) parent.lastElementChild?.remove();
}

/** @param {Element} node */
const hasOnlyElements = (node) => node.children.length === node.childNodes.length;
