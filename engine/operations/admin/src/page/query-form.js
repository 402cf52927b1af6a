// The form that selects events, and the links that narrow the selection.

import { changed, go, link, parameters } from './address.js';
import { messageOf } from './api.js';
import { completions } from './combobox.js';
import { button, element, notice } from './dom.js';
import { narrowed, negated } from './filter.js';
import { saveList } from './lists.js';
import { between, NO_PAGE, shared, storedSources } from './query.js';
import { SearchBox } from './search-box.js';
import { Suggestions } from './suggestions.js';
import { fromInput, timeText, zone } from './time.js';

/** @typedef {import('./query.js').Query} Query */

export const RANGES = { '5m': 'Last 5 minutes', '15m': 'Last 15 minutes', '1h': 'Last hour', '6h': 'Last 6 hours', '24h': 'Last 24 hours', '7d': 'Last 7 days', '30d': 'Last 30 days', '365d': 'Last year' };
/** The parameters that depend on the fields of the selected topics. */
export const NO_FIELDS = { column: null, link: null, sort: null, distinct: null, by: null, unit: null, step: null, spread: null, both: null };

/** @param {string} text @param {HTMLElement} control @param {Node[]} rest */
export const field = (text, control, ...rest) => element('div', { class: `field ${control.id}` }, element('label', { for: control.id }, text), control, ...rest);

/** @param {string} id @param {Record<string, string>} options @param {string} value @param {(value: string) => void} choose */
export function select(id, options, value, choose) {
  const node = element('select', { id, name: id, onchange: () => choose(node.value) }, ...Object.entries(options).map(([key, text]) => new Option(text, key)));
  node.value = value;
  return node;
}

/** @param {string} id @param {string} placeholder */
export const textInput = (id, placeholder) => element('input', { id, name: id, placeholder, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' });

/** @param {string} text @param {string} href @param {boolean} isCurrent */
export const chip = (text, href, isCurrent) => element('a', { class: 'chip', href, 'aria-current': isCurrent && 'true' }, text);

export class QueryForm {
  #query;
  #topic = textInput('topic', '#');
  #box;
  #both = element('input', { id: 'both', type: 'checkbox', onchange: () => this.submit({ both: Number(!this.#query.bothDirections) }) });
  #bothLabel = element('label', { class: 'option', title: "Also use each flow's reverse direction, such as a firewall's downloads" }, this.#both, 'both directions');
  #times = ['since', 'until'].map((id) => element('input', { id, name: id, type: 'datetime-local', step: 1, required: true }));
  #timeFields = element('div', { class: 'fields' }, field(`From (${zone()})`, this.#times[0]), field(`Until (${zone()})`, this.#times[1]));
  #range = select('range', {}, '', (range) => (range === 'custom' ? this.#showTimes() : this.submit()));
  #file = element('input', { id: 'list', type: 'file', hidden: true, onchange: () => this.#addList() });
  #listButton = Object.assign(button('choose-list', 'Address list', () => this.#file.click()), { title: 'Filter by a file with one address or network per line' });
  #inputs = element('div', { class: 'chips' });
  /** @type {() => import('./address.js').Changes} Returns the values of the controls that a view has added. */
  extraValues = () => ({});
  /** The row for those controls. */
  extras = element('div', { class: 'fields' });

  /** @param {Query} query @param {AbortSignal} signal */
  constructor(query, signal) {
    this.#query = query;
    this.#box = new SearchBox(textInput('where', 'words, addresses or conditions'), query, () => this.suggestions.fields(this.topic()));
    this.suggestions = new Suggestions(query, signal);
    const onsubmit = (/** @type {Event} */ event) => {
      event.preventDefault();
      this.submit();
    };
    this.node = element('form', { id: 'query', class: 'card', role: 'search', onsubmit }, this.#inputs, element('div', { class: 'fields' },
      field('Search', this.#box.input, completions(this.#box.input, (before) => this.suggestions.forFilter(this.topic(), before)), this.#bothLabel),
      field('Topic', this.#topic, completions(this.#topic, (before) => this.suggestions.forTopic(before))),
      field('Time', this.#range),
      this.#file, this.#listButton,
      element('button', { id: 'search', class: 'primary' }, 'Search')), this.#box.explanation, this.#timeFields, this.extras);
    this.show(query, signal);
  }

  topic() {
    return this.#topic.value.trim() || '#';
  }

  /** @param {Query} query @param {AbortSignal} signal */
  show(query, signal) {
    const { topic, range, sinceMs, untilMs, sources } = this.#query = query;
    this.suggestions = new Suggestions(query, signal);
    this.#topic.value = topic;
    this.#box.show(query);
    [this.#both.checked, this.#bothLabel.hidden] = [query.bothDirections, query.kind !== 'flow' && !query.bothDirections && !parameters().has('both')];
    const ranges = { ...RANGES, ...(range in RANGES ? {} : { [range]: `Last ${range}` }), custom: 'Custom' };
    this.#range.replaceChildren(...Object.entries(ranges).map(([value, label]) => new Option(label, value, false, value === range)));
    [sinceMs, untilMs].forEach((ms, at) => this.#times[at].value = timeText(ms));
    this.#showTimes();
    const inputs = storedSources(sources).map((source) => [source.input, source.topic]);
    this.#inputs.replaceChildren(...(inputs.length ? [...inputs, ['everything', '#']] : []).map(([name, filter]) => (
      chip(name, changed({ ...NO_PAGE, ...NO_FIELDS, topic: filter, where: null, words: null, text: null }), filter === topic))));
  }

  async #addList() {
    try {
      const name = await saveList(/** @type {FileList} */ (this.#file.files)[0]);
      const { where } = this.#box.read();
      const test = `${this.#query.kind === 'syslog' ? 'source' : '*_addr'} in @${name}`;
      this.submit({ where: new RegExp(`@${name}\\b`).test(where) ? where : narrowed(where, test) });
    } catch (error) {
      this.node.after(notice('problem', messageOf(error)));
    }
  }

  #showTimes() {
    this.#timeFields.hidden = this.#range.value !== 'custom';
  }

  /**
   * Shows the events that the form selects.
   * @param {import('./address.js').Changes} changes
   */
  async submit(changes = {}) {
    if (!this.node.reportValidity()) return;
    const loading = this.#box.update();
    if (loading) await loading;
    // A time that was not edited keeps its milliseconds, and its place in an hour that the zone repeats.
    const [sinceMs, untilMs] = [this.#query.sinceMs, this.#query.untilMs].map((ms, at) => {
      const typedMs = fromInput(this.#times[at].value);
      return timeText(typedMs) === timeText(ms) ? ms : typedMs;
    });
    const { where, words, text, ignoresCase } = this.#box.read();
    go(changed({
      ...NO_PAGE,
      ...(this.topic() === this.#query.topic ? {} : NO_FIELDS),
      topic: this.topic(),
      where,
      words,
      text,
      case: ignoresCase ? 'ignore' : null,
      ...(this.#range.value === 'custom' ? between(sinceMs, untilMs) : { range: this.#range.value, since: null, until: null }),
      ...this.extraValues(),
      ...changes,
    }));
  }
}

/** @param {number} sinceMs @param {number} untilMs */
export const zoom = (sinceMs, untilMs) => go(changed(between(sinceMs, untilMs)));

/**
 * Returns buttons that move and scale the time range, which also work without a mouse.
 * @param {Query} query
 */
export function rangeButtons({ sinceMs, untilMs, nowMs }) {
  /** @param {string} id @param {string} text @param {string} title @param {number[]} fractions */
  const step = (id, text, title, fractions) => Object.assign(button(id, text, () => {
    const [since, until] = fractions.map((fraction) => (sinceMs + fraction * (untilMs - sinceMs)) / 1000);
    const excess = Math.max(until - nowMs / 1000, 0);
    zoom(Math.floor(since - excess) * 1000, Math.ceil(until - excess) * 1000);
  }), { title, ariaLabel: title });
  return element('span', { class: 'group' },
    step('earlier', '‹', 'Earlier', [-0.5, 0.5]), step('zoom-out', '−', 'Zoom out', [-0.5, 1.5]), step('zoom-in', '+', 'Zoom in', [0.25, 0.75]), step('later', '›', 'Later', [0.5, 1.5]));
}

/**
 * Returns a link that shows the same events in another view.
 * @param {Query} query @param {string} path @param {string} text
 */
export const switchLink = (query, path, text) => element('a', { id: `to-${path}`, class: 'button', href: link(path, shared(query)) }, text);

/**
 * Shows a value as a link that filters by it, followed by a link that excludes it.
 * @param {Query} query @param {string} test The condition for the value. @param {import('./dom.js').Child[]} content
 */
export function valueLinks(query, test, ...content) {
  /** @param {string} name @param {string} added @param {import('./dom.js').Child[]} children */
  const anchor = (name, added, ...children) => element('a', { class: name, href: changed({ ...NO_PAGE, where: narrowed(query.where, added) }), title: `Add the filter: ${added}` }, ...children);
  return element('span', { class: 'value' }, anchor('include', test, element('bdi', {}, ...content)), anchor('exclude', negated(test), 'exclude'));
}
