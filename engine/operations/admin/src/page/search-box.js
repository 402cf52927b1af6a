// The one box for words, text and conditions, with a line that shows how its input is read.

import { messageOf } from './api.js';
import { element, withCode } from './dom.js';
import { fieldNames } from './event.js';
import { parseSearch, searchText, treeOf } from './search-syntax.js';
import { isGrouped, readingOf, requiredOf } from './search-tree.js';

/** @typedef {import('./query.js').Query} Query */

const EXAMPLES = {
  flow: ['192.0.2.7', '10.0.0.0/8', 'service_port=443 OR service_port=80', '-protocol=udp', 'bytes > 1000'],
  syslog: ['timeout OR denied', '-debug', '"exact phrase"', '*part*', '10.0.0.7', 'app=nginx', 'severity <= err'],
  other: ['timeout OR denied', '-debug', '"exact phrase"', '*part*', 'status >= 500'],
};

/** @param {string} text */
const code = (text) => element('code', {}, text);

/** @param {import('./search-tree.js').Tree} tree @returns {import('./dom.js').Child[]} */
function describe(tree) {
  if (tree.type === 'test') return [code(tree.text)];
  if (tree.type === 'word') return [tree.value.includes(' ') ? 'the phrase ' : 'the word ', code(tree.value)];
  if (!('parts' in tree)) return ['the text ', code(tree.value), tree.type === 'part' ? ' in any case' : ' in this case'];
  return tree.parts.flatMap((part, at) => [
    at ? ` ${tree.type} ` : tree.type === 'not' ? 'not ' : '',
    ...(isGrouped(tree, part) || part.type === 'and' ? ['(', ...describe(part), ')'] : describe(part)),
  ]);
}

export class SearchBox {
  explanation = element('p', { id: 'reading', class: 'quiet' });
  #query;
  #topics;
  /** @type {string[] | undefined} */
  #fields;

  /**
   * @param {HTMLInputElement} input @param {Query} query
   * @param {{kind: () => Query['kind'], loadSample: () => Promise<import('./event.js').LogEvent[]>}} topics Describes the topics that the form has now.
   */
  constructor(input, query, topics) {
    this.#topics = topics;
    this.input = input;
    this.#query = query;
    input.setAttribute('aria-describedby', this.explanation.id);
    for (const name of ['input', 'change']) input.addEventListener(name, () => this.update());
  }

  get isEdited() {
    return this.input.value !== this.input.defaultValue;
  }

  /** Explains the input. If its reading depends on the fields of the events, returns a promise to wait for. */
  update() {
    const kind = this.#topics.kind();
    if (kind === 'flow') this.#fields = undefined;
    this.#explain();
    if (kind === 'flow' || !this.isEdited || !/\w=(?!=)/.test(this.input.value)) return undefined;
    return this.#topics.loadSample().then((events) => {
      this.#fields = events.length > 0 || kind === 'syslog' ? fieldNames(events, Infinity) : undefined;
      this.#explain();
    });
  }

  /**
   * Shows the search of a query, unless the user has typed another.
   * @param {Query} query
   */
  show(query) {
    this.#query = query;
    this.input.defaultValue = searchText(query, query.kind);
    this.update();
  }

  /** Returns the search. The input must be valid. @returns {import('./search-tree.js').Reading} */
  read() {
    return this.isEdited ? readingOf(this.#tree()) : this.#query;
  }

  #tree() {
    return this.isEdited ? parseSearch(this.input.value, { kind: this.#topics.kind(), fields: this.#fields }) : treeOf(this.#query);
  }

  #explain() {
    try {
      const tree = this.#tree();
      const examples = ['For example', ...EXAMPLES[this.#topics.kind()].flatMap((example) => [' ', code(example)])];
      this.explanation.replaceChildren(...(requiredOf(tree).length ? ['Read as ', ...describe(tree)] : examples));
      this.input.setCustomValidity('');
    } catch (error) {
      this.explanation.replaceChildren(...withCode(messageOf(error)));
      this.input.setCustomValidity(this.explanation.textContent);
    }
  }
}
