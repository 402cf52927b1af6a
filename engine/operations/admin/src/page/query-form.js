// The form that selects events, and the links that narrow the selection.

import { changed, go, link, parameters } from './address.js';
import { messageOf } from './api.js';
import { completions } from './combobox.js';
import { button, element, isPlainClick, notice } from './dom.js';
import { narrowed, negated } from './filter.js';
import { saveList } from './lists.js';
import { between, kindOf, NO_PAGE, shared, storedSources } from './query.js';
import { SearchBox } from './search-box.js';
import { searchParameters } from './search-tree.js';
import { Suggestions } from './suggestions.js';
import { fromInput, timeText, zone } from './time.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {import('./address.js').Changes} Changes */
/** @typedef {(reading: import('./search-tree.js').Reading) => Changes} Change Receives the search in the box. */

export const RANGES = { '5m': 'Last 5 minutes', '15m': 'Last 15 minutes', '1h': 'Last hour', '6h': 'Last 6 hours', '24h': 'Last 24 hours', '7d': 'Last 7 days', '30d': 'Last 30 days', '365d': 'Last year' };
/** The parameters that depend on the fields of the selected topics. */
export const NO_FIELDS = { column: null, link: null, sort: null, distinct: null, by: null, unit: null, step: null, spread: null, both: null, late: null };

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

export class QueryForm {
  #query;
  #topic = textInput('topic', '#');
  #box;
  #both = element('input', { id: 'both', type: 'checkbox', onchange: () => this.submit(() => ({ both: Number(!this.#query.bothDirections) })) });
  #bothLabel = element('label', { class: 'option', title: "Also use each flow's reverse direction, such as a firewall's downloads" }, this.#both, 'both directions');
  #times = ['since', 'until'].map((id) => element('input', { id, name: id, type: 'datetime-local', step: 1, required: true, oninput: () => this.#checkTimes() }));
  #timeFields = element('div', { class: 'fields' }, field(`From (${zone()})`, this.#times[0]), field(`Until (${zone()})`, this.#times[1]));
  #range = select('range', {}, '', (range) => {
    this.#showTimes();
    if (range !== 'custom') this.submit();
  });
  #file = element('input', { id: 'list', type: 'file', hidden: true, onchange: () => this.#addList() });
  #listButton = Object.assign(button('choose-list', 'Address list', () => this.#file.click()), { title: 'Filter by a file with one address or network per line' });
  #inputs = element('div', { class: 'chips' });
  /** @type {() => Changes} Returns the values of the controls that a view has added. */
  extraValues = () => ({});
  /** The row for those controls. */
  extras = element('div', { class: 'fields' });
  /** The row for a view's chips. */
  presets = element('div', { id: 'presets', class: 'chips' });

  /** @param {Query} query @param {AbortSignal} signal */
  constructor(query, signal) {
    this.#query = query;
    const topics = { kind: () => kindOf(this.#query.sources, this.topic()), loadSample: () => this.suggestions.sample(this.topic()) };
    this.#box = new SearchBox(textInput('where', 'words, addresses or conditions'), query, topics);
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
      element('button', { id: 'search', class: 'primary' }, 'Search')), this.#box.explanation, this.#timeFields, this.extras, this.presets);
    this.show(query, signal);
  }

  topic() {
    return this.#topic.value.trim() || '#';
  }

  /**
   * Shows a query. It sets only the inputs' defaults, so that they keep what the user has typed.
   * @param {Query} query @param {AbortSignal} signal
   */
  show(query, signal) {
    const { topic, range, sinceMs, untilMs, sources } = this.#query = query;
    this.suggestions = new Suggestions(query, signal);
    this.#topic.defaultValue = topic;
    this.#box.show(query);
    [this.#both.checked, this.#bothLabel.hidden] = [query.bothDirections, query.kind !== 'flow' && !query.bothDirections && !parameters().has('both')];
    const ranges = { ...RANGES, ...(range in RANGES ? {} : { [range]: `Last ${range}` }), custom: 'Custom' };
    const chosen = this.#range.value === 'custom' ? 'custom' : range;
    this.#range.replaceChildren(...Object.entries(ranges).map(([value, label]) => new Option(label, value, false, value === chosen)));
    [sinceMs, untilMs].forEach((ms, at) => this.#times[at].defaultValue = timeText(ms));
    this.#showTimes();
    const inputs = storedSources(sources).map((source) => [source.input, source.topic]);
    this.#inputs.replaceChildren(...(inputs.length ? [...inputs, ['everything', '#']] : []).map(([name, filter]) => (
      this.topicChip(name, filter))));
  }

  /**
   * Returns a link that changes the view. A click also submits what the user has typed.
   * @param {string} text @param {boolean} isCurrent @param {Change} change @param {(values: Changes) => string} address
   */
  chip(text, isCurrent, change, address = changed) {
    const onclick = (/** @type {Event} */ event) => {
      if (!isPlainClick(event)) return;
      event.preventDefault();
      this.submit(change, address);
    };
    const href = address({ ...NO_PAGE, ...change(this.#query) });
    return element('a', { id: `chip-${text.replace(/\W+/g, '-')}`, class: 'chip', href, 'aria-current': isCurrent && 'true', onclick }, text);
  }

  /**
   * Returns a chip for other topics. They have other fields, so it keeps the search only if that was just typed.
   * @param {string} text @param {string} topic
   */
  topicChip(text, topic) {
    const cleared = { where: null, words: null, text: null, case: null };
    return this.chip(text, topic === this.#query.topic, (reading) => ({ ...NO_FIELDS, topic, ...(reading === this.#query ? cleared : {}) }));
  }

  async #addList() {
    try {
      const name = await saveList(/** @type {FileList} */ (this.#file.files)[0]);
      const test = `${this.#query.kind === 'syslog' ? 'source' : '*_addr'} in @${name}`;
      this.submit(({ where }) => ({ where: new RegExp(`@${name}\\b`).test(where) ? where : narrowed(where, test) }));
    } catch (error) {
      this.node.after(notice('problem', messageOf(error)));
    }
  }

  #showTimes() {
    this.#timeFields.hidden = this.#range.value !== 'custom';
    for (const input of this.#times) input.disabled = this.#timeFields.hidden;
  }

  #checkTimes() {
    const [sinceMs, untilMs] = this.#typedTimes();
    this.#times[1].setCustomValidity(sinceMs >= untilMs ? 'Until must be later than From.' : '');
  }

  #typedTimes() {
    // A time that was not edited keeps its milliseconds, and its place in an hour that the zone repeats.
    return [this.#query.sinceMs, this.#query.untilMs].map((ms, at) => {
      const typedMs = this.#times[at].value ? fromInput(this.#times[at].value) : ms;
      return timeText(typedMs) === timeText(ms) ? ms : typedMs;
    });
  }

  /**
   * Shows the events that the form selects.
   * @param {Change} change @param {(values: Changes) => string} address
   */
  async submit(change = () => ({}), address = changed) {
    if (!this.node.reportValidity()) return;
    // The meaning of the search depends on its topics.
    this.#topic.value = String(change(this.#query).topic ?? this.topic());
    const loading = this.#box.update();
    if (loading) await loading;
    if (!this.node.isConnected || !this.node.reportValidity()) return;
    const reading = this.#box.read();
    const [sinceMs, untilMs] = this.#typedTimes();
    go(address({
      ...NO_PAGE,
      ...(this.topic() === this.#query.topic ? {} : NO_FIELDS),
      topic: this.topic(),
      ...searchParameters(reading),
      ...(this.#range.value === 'custom' ? between(sinceMs, untilMs) : { range: this.#range.value, since: null, until: null }),
      ...this.extraValues(),
      ...change(reading),
    }));
  }
}

/** @param {number} sinceMs @param {number} untilMs */
export const zoom = (sinceMs, untilMs) => go(changed({ ...between(sinceMs, untilMs), late: null }));

/**
 * Returns buttons that move and scale the time range, which also work without a mouse.
 * @param {Query} query
 */
export function rangeButtons({ sinceMs, untilMs, nowMs }) {
  /** @param {string} id @param {string} text @param {string} title @param {number[]} fractions */
  const step = (id, text, title, fractions) => Object.assign(button(id, text, () => {
    const [since, until] = fractions.map((fraction) => (sinceMs + fraction * (untilMs - sinceMs)) / 1000);
    const excess = Math.max(until - nowMs / 1000, 0);
    // Unlike a drag across the chart of arrivals, these keep `late`.
    go(changed(between(Math.floor(since - excess) * 1000, Math.ceil(until - excess) * 1000)));
  }), { title, ariaLabel: title });
  return element('span', { class: 'group' },
    step('earlier', '‹', 'Earlier', [-0.5, 0.5]), step('zoom-out', '−', 'Zoom out', [-0.5, 1.5]), step('zoom-in', '+', 'Zoom in', [0.25, 0.75]), step('later', '›', 'Later', [0.5, 1.5]));
}

/**
 * Returns a link that shows the same events in another view.
 * @param {Query} query @param {string} path @param {string} text @param {Changes} more
 */
export const switchLink = (query, path, text, more = {}) => element('a', { id: `to-${path}`, class: 'button', href: link(path, { ...shared(query), ...more }) }, text);

/**
 * Returns a link to the events behind the figures of a query.
 * @param {Query} query @param {number} delayMs The longest time from any of the traffic until it was stored.
 */
export const eventsLink = (query, delayMs) => switchLink(query, 'events', 'Show events', { both: query.bothDirections ? 1 : null, late: Math.ceil(delayMs / 1000) || null });

/**
 * Shows a value as a link that filters by it, followed by a link that excludes it.
 * @param {Query} query @param {string} test The condition for the value. @param {import('./dom.js').Child[]} content
 */
export function valueLinks(query, test, ...content) {
  /** @param {string} name @param {string} added @param {import('./dom.js').Child[]} children */
  const anchor = (name, added, ...children) => element('a', { class: name, href: changed({ ...NO_PAGE, where: narrowed(query.where, added) }), title: `Add the filter: ${added}` }, ...children);
  return element('span', { class: 'value' }, anchor('include', test, element('bdi', {}, ...content)), anchor('exclude', negated(test), 'exclude'));
}
