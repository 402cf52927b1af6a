// The one box for words, text and conditions, with a line that shows how its input is read.

import { element } from './dom.js';
import { termsOf } from './query.js';
import { parseSearch, searchText } from './search-syntax.js';

/** @typedef {import('./query.js').Query} Query */

const EXAMPLES = {
  flow: ['192.0.2.7', '10.0.0.0/8', 'service_port=443', 'protocol=udp and bytes > 1000'],
  syslog: ['timed out', '"exact phrase"', '*part*', '10.0.0.7', 'app=nginx', 'severity <= err'],
  other: ['timed out', '"exact phrase"', '*part*', 'status >= 500'],
};

/** @param {string} title @param {string[]} values */
const listed = (title, values) => [title, ...values.flatMap((value) => [' ', element('code', {}, value)])];

export class SearchBox {
  explanation = element('p', { id: 'reading', class: 'quiet' });
  #query;
  #loadFields;
  /** @type {string[] | undefined} */
  #fields;

  /** @param {HTMLInputElement} input @param {Query} query @param {() => Promise<string[]>} loadFields */
  constructor(input, query, loadFields) {
    this.#loadFields = loadFields;
    this.input = input;
    this.#query = query;
    input.setAttribute('aria-describedby', this.explanation.id);
    for (const name of ['input', 'change']) input.addEventListener(name, () => this.update());
  }

  /** Explains the input. If its reading depends on the fields of the events, returns a promise to wait for. */
  update() {
    this.#explain();
    if (this.#query.kind === 'flow' || !/\w=(?!=)/.test(this.input.value)) return undefined;
    return this.#loadFields().then((fields) => {
      this.#fields = fields.length > 0 || this.#query.kind === 'syslog' ? fields : undefined;
      this.#explain();
    });
  }

  /** @param {Query} query */
  show(query) {
    this.#query = query;
    this.#fields = undefined;
    this.input.defaultValue = searchText(query, query.kind);
    this.#explain();
  }

  /** @returns {import('./search-syntax.js').Reading} */
  read() {
    return this.input.value === this.input.defaultValue ? this.#query : parseSearch(this.input.value, this.#query.kind, this.#fields);
  }

  #explain() {
    const { where, words, text, ignoresCase } = this.read();
    const terms = termsOf(words);
    const parts = [
      terms.length > 0 && listed(terms.length > 1 ? 'the words' : terms[0].includes(' ') ? 'the phrase' : 'the word', terms),
      text && [...listed('the text', [text]), ignoresCase ? ' in any case' : ' in this case'],
      where && listed('the filter', [where]),
    ].filter(Array.isArray);
    this.explanation.replaceChildren(...(parts.length ? parts.flatMap((part, at) => [at ? ' and ' : 'Read as ', ...part]) : listed('For example', EXAMPLES[this.#query.kind])));
  }
}
