// Shows events as a table, with their fields as columns.

import { link, parameters, remember } from './address.js';
import { element } from './dom.js';
import { CALCULATED, fieldNames, filteredValue, REVERSE_RATES } from './event.js';
import { condition, covers, shortText, valueText } from './filter.js';
import { highlighter } from './highlight.js';
import { nameOf, serviceOf } from './names.js';
import { placeOf } from './paging.js';
import { valueLinks } from './query-form.js';
import { between } from './query.js';
import { preciseText, zone } from './time.js';

/** @typedef {import('./event.js').LogEvent} LogEvent */

/** The initial columns for events that have the first list of fields: syslog messages, and flows. */
const PRESETS = [
  [['severity', 'message'], ['hostname', 'app', 'severity', 'message']],
  [['format', 'exporter'], ['exporter', 'src_addr', 'src_port', 'dst_addr', 'dst_port', 'protocol', 'bytes', 'packets', 'sampling_rate', ...CALCULATED, 'reverse_bytes', 'reverse_packets', ...REVERSE_RATES]],
];
/** The fields that identify a sender. */
const SENDER_FIELDS = ['source', 'hostname', 'host', 'exporter'];
/** The same fields, the most telling first. */
const SENDER_NAMES = ['hostname', 'host', 'exporter', 'source'];
/** Stands for the event's topic in a list of fields. */
const TOPIC_COLUMN = '(topic)';
const INITIAL_COLUMNS_MAX = 8;
const FIELDS_MAX = 100;
const CELL_CHARACTERS_MAX = 400;
/** The time range on each side of an event that applies if you search again from its surrounding lines. */
const NEARBY_MS = 900_000;

/** @param {LogEvent[]} events @param {string[]} names */
function initialColumns(events, names) {
  const share = (/** @type {string} */ name) => events.filter((event) => event.fields.has(name)).length / events.length;
  const preset = PRESETS.find(([required]) => required.every((name) => share(name) === 1));
  const sender = SENDER_NAMES.find((name) => share(name) > 0);
  if (preset) return preset[1].flatMap((name) => (name === 'hostname' ? [sender ?? TOPIC_COLUMN] : names.includes(name) ? [name] : []));
  // Events of different kinds are easier to read as they are.
  const common = names.filter((name) => share(name) >= 0.9);
  const isUniform = common.length > 1 && events.every(({ fields }) => fields.size <= 3 * common.length);
  return [TOPIC_COLUMN, ...(isUniform ? [...new Set([sender ?? common[0], ...common])].slice(0, INITIAL_COLUMNS_MAX) : [])];
}

/**
 * Returns the address of the lines that the event's sender wrote before and after it, on any of its input's topics.
 * @param {import('./query.js').Query} query @param {LogEvent} event
 */
function surroundings({ sources, topic }, event) {
  const tests = SENDER_FIELDS.filter((name) => typeof event.fields.get(name) === 'string').map((name) => condition(name, event.fields.get(name)));
  const own = sources.find((source) => source.topic !== null && covers(source.topic, event.topic))?.topic ?? topic;
  const range = between(event.ms - NEARBY_MS, event.ms + NEARBY_MS);
  return link('events', { topic: tests.length ? own : event.topic, where: tests.join(' and '), column: parameters().getAll('column'), ...range, around: placeOf(event) });
}

export class EventTable {
  /** @type {LogEvent[]} */
  #events = [];
  /** @type {LogEvent | undefined} */
  #anchor;
  /** @type {Map<LogEvent, HTMLElement>} A row stays in the table for as long as its event and the columns do. */
  #rows = new Map();
  #layout = '';
  #head = element('tr');
  #body = element('tbody');
  #fields = element('div', { id: 'fields' });
  #query;
  #highlight;
  node = element('div', { class: 'scroller' }, element('table', { id: 'events' }, element('thead', {}, this.#head), this.#body));
  chooser = element('details', { id: 'chooser' }, element('summary', {}, 'Columns'), this.#fields);

  /** @param {import('./query.js').Query} query */
  constructor(query) {
    this.#query = query;
    this.#highlight = highlighter(query);
  }

  /** @param {LogEvent[]} events @param {LogEvent} [anchor] */
  show(events, anchor) {
    [this.#events, this.#anchor] = [events, anchor];
    const chosen = parameters().getAll('column');
    const names = [...new Set([...fieldNames(events, FIELDS_MAX), ...chosen])];
    const initial = chosen.length ? [TOPIC_COLUMN, ...chosen] : initialColumns(events, names);
    const [hasTopic, columns] = [initial[0] === TOPIC_COLUMN, initial.filter((name) => name !== TOPIC_COLUMN)];
    const isNumber = (/** @type {string} */ name) => events.some(({ fields }) => /^-?\d/.test(valueText(name, fields.get(name) ?? '')) && typeof fields.get(name) === 'number');
    const kinds = columns.map((name) => (name === 'message' ? 'wide' : isNumber(name) ? 'number' : ''));
    const layout = JSON.stringify([hasTopic, columns, kinds]);
    if (layout !== this.#layout) this.#showHead(hasTopic, columns, kinds);
    this.#keepRows(new Set(layout === this.#layout ? events : []));
    this.#layout = layout;
    /** @type {HTMLElement | null} */
    let next = null;
    for (const event of events.toReversed()) {
      next = this.#rows.get(event) ?? this.#body.insertBefore(this.#row(event, hasTopic, columns, kinds), next);
      this.#rows.set(event, next);
    }
    this.#showChooser(names, columns);
  }

  /** @param {boolean} hasTopic @param {string[]} columns @param {string[]} kinds */
  #showHead(hasTopic, columns, kinds) {
    const titles = [`received (${zone()})`, ...(hasTopic ? ['topic'] : [])].map((title) => element('th', { scope: 'col' }, title));
    this.#head.replaceChildren(...titles, ...(columns.length ? columns : ['payload']).map((name, at) => element('th', { scope: 'col', class: kinds[at] }, name)), element('td'));
  }

  /** @param {Set<LogEvent>} kept */
  #keepRows(kept) {
    for (const [event, row] of [...this.#rows].filter(([each]) => !kept.has(each))) {
      if (row.nextElementSibling?.matches('.detail')) row.nextElementSibling.remove();
      row.remove();
      this.#rows.delete(event);
    }
  }

  /** @param {LogEvent} event @param {boolean} hasTopic @param {string[]} columns @param {string[]} kinds */
  #row(event, hasTopic, columns, kinds) {
    const toggle = element('button', { type: 'button', 'aria-expanded': 'false', title: 'Show all fields' }, preciseText(event.ms));
    const row = element('tr', { 'aria-current': event === this.#anchor && 'true' }, element('td', { class: 'time' }, toggle));
    if (hasTopic) row.append(element('td', {}, event.topic));
    // A row without the sender's name shows its address instead.
    const isNamed = columns.some((name) => SENDER_NAMES.includes(name) && event.fields.has(name));
    const valueOf = (/** @type {string} */ name) => (!isNamed && SENDER_NAMES.includes(name) ? SENDER_NAMES.map((other) => event.fields.get(other)).find(Boolean) : event.fields.get(name));
    if (columns.some((name) => event.fields.has(name))) row.append(...columns.map((name, at) => this.#cell(name, nameOf(name, event.fields) || valueOf(name), kinds[at])));
    else row.append(element('td', { class: 'wide', colspan: Math.max(columns.length, 1) }, ...this.#highlight(undefined, event.payload, CELL_CHARACTERS_MAX)));
    const around = event.offset !== null ? [element('a', { href: surroundings(this.#query, event), title: 'Show what this sender logged before and after' }, 'surrounding')] : [];
    row.append(element('td', { class: 'around' }, ...around));
    row.addEventListener('click', ({ target }) => {
      if (target instanceof HTMLAnchorElement || (target !== toggle && getSelection()?.isCollapsed === false)) return;
      const wasOpen = toggle.ariaExpanded === 'true';
      toggle.ariaExpanded = String(!wasOpen);
      if (wasOpen) return row.nextElementSibling?.remove();
      row.after(element('tr', { class: 'detail' }, element('td', { colspan: columns.length + 4 }, ...this.#detail(event))));
    });
    return row;
  }

  /** @param {string} name @param {unknown} value @param {string} kind */
  #cell(name, value, kind) {
    if (value === undefined) return element('td');
    const level = name === 'severity' && typeof value === 'number' ? (value <= 3 ? 'problem' : value === 4 ? 'warning' : '') : '';
    return element('td', { class: kind || level, 'data-label': name, 'data-name': serviceOf(name, value) }, ...this.#highlight(name, shortText(name, value), CELL_CHARACTERS_MAX));
  }

  /** @param {LogEvent} event */
  #detail({ topic, fields, payload }) {
    const items = [...fields].slice(0, FIELDS_MAX).flatMap(([name, value]) => {
      const text = this.#highlight(name, valueText(name, value), Infinity);
      // A filter compares arrays by their original text, and cannot name a field with a backtick.
      const canFilter = !name.includes('`') && !REVERSE_RATES.includes(name) && !/^[[{]/.test(JSON.stringify(value));
      return [element('dt', {}, name), element('dd', {}, ...(canFilter ? [valueLinks(this.#query, condition(name, filteredValue(fields, name)), ...text)] : text))];
    });
    return [element('dl', {}, element('dt', {}, '(topic)'), element('dd', {}, topic), ...items), element('pre', { class: 'quiet' }, payload)];
  }

  /** @param {string[]} names @param {string[]} columns */
  #showChooser(names, columns) {
    const state = JSON.stringify([names.toSorted(), columns]);
    this.chooser.hidden = names.length === 0;
    if (this.#fields.dataset.state === state) return;
    const focused = this.#fields.querySelector(':focus')?.getAttribute('name');
    this.#fields.dataset.state = state;
    this.#fields.replaceChildren(...names.map((name) => {
      // The message stays last, where it gets the remaining width.
      const added = [...columns, name].sort((one, other) => Number(one === 'message') - Number(other === 'message'));
      const onchange = () => {
        remember({ column: columns.includes(name) ? columns.filter((column) => column !== name) : added });
        this.show(this.#events, this.#anchor);
      };
      return element('label', { class: 'option' }, element('input', { type: 'checkbox', name, checked: columns.includes(name), onchange }), name);
    }));
    [...this.#fields.querySelectorAll('input')].find(({ name }) => name === focused)?.focus();
  }
}
