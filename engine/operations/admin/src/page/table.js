// A table that the user can sort by any column.

import { parameters, remember } from './address.js';
import { element, hasSelection, update } from './dom.js';
import { short } from './format.js';

/**
 * @typedef {object} RichCell
 * @property {string} text
 * @property {number} [number] The value to sort by.
 * @property {number} [meter] A percentage to show as a bar.
 * @property {string} [href]
 * @property {Node} [node] Shown in place of the text.
 * @property {Node} [mark] Shown below the text.
 * @property {string} [class]
 * @property {string} [title]
 */
/** @typedef {string | RichCell} Cell */

/** @param {number} value @returns {RichCell} */
export const rate = (value) => ({ text: short(value), number: value });
/** @param {number} value @returns {RichCell} */
export const percent = (value) => ({ text: `${value.toFixed(0)} %`, number: value, meter: value });

/** @param {Cell} cell @returns {RichCell} */
const rich = (cell) => (typeof cell === 'string' ? { text: cell } : cell);

/** @param {Cell[]} cells */
const row = (cells) => element('tr', {}, ...cells.map(rich).map(({ text, number, meter, href, node, mark, class: name, title }) => {
  const bar = meter === undefined ? [] : [element('meter', { min: 0, max: 100, value: meter, 'aria-hidden': 'true' })];
  const attributes = { class: name, title, 'data-number': number };
  return element('td', attributes, node ?? (href ? element('a', { href }, text) : text), ...bar, ...(mark ? [mark] : []));
}));

/**
 * Sorts numbers in descending order and text in ascending order.
 * @param {RichCell} one @param {RichCell} other
 */
function compare(one, other) {
  if (one.number === undefined && other.number === undefined) return one.text.localeCompare(other.text, 'en', { numeric: true });
  return (other.number ?? -Infinity) - (one.number ?? -Infinity);
}

/**
 * @param {string} id Identifies the table in the page and in the address.
 * @param {string[]} columns
 * @param {number} textCount The number of columns that are aligned to the left.
 * @param {number} rowsMax The number of rows that are shown, after sorting.
 */
export function sortableTable(id, columns, textCount = 1, rowsMax = Infinity) {
  const [body, foot, parameter] = [element('tbody'), element('tfoot'), `sort-${id}`];
  /** @type {Cell[][][]} */
  let shown = [[], []];
  const heads = columns.map((name) => {
    const onclick = () => {
      remember({ [parameter]: parameters().get(parameter) === name ? null : name });
      show(shown[0], shown[1]);
    };
    return element('th', { scope: 'col' }, element('button', { type: 'button', onclick }, name));
  });
  const table = element('table', { id }, element('thead', {}, element('tr', {}, ...heads)), body, foot);

  /** @param {Cell[][]} rows @param {Cell[][]} lastRows The rows that stay at the end. */
  function show(rows, lastRows = []) {
    const column = columns.indexOf(parameters().get(parameter) ?? '');
    shown = [rows, lastRows];
    heads.forEach((head, index) => head.ariaSort = index === column ? 'other' : null);
    update(body, (column < 0 ? rows : rows.toSorted((one, other) => compare(rich(one[column]), rich(other[column])))).slice(0, rowsMax).map(aligned));
    update(foot, lastRows.map(aligned));
  }
  /** @param {Cell[]} cells */
  function aligned(cells) {
    const made = row(cells);
    [...made.cells].forEach((cell, at) => (at < textCount ? cell.classList.add('text') : cell.dataset.label = columns[at]));
    return made;
  }
  for (const head of heads.slice(0, textCount)) head.classList.add('text');
  return {
    node: element('div', { class: 'scroller' }, table),
    /** @type {typeof show} */
    show: (rows, lastRows) => void (hasSelection(body) || show(rows, lastRows)),
  };
}
