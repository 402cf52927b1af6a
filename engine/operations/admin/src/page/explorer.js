// The parts that Explore and its preset Links share: the form, the notices, the chart with its tools, and the table.

import { Chart } from './chart.js';
import { button, element, withCode } from './dom.js';
import { QueryForm, rangeButtons, switchLink, zoom } from './query-form.js';
import { loadQuery, readQuery } from './query.js';
import { Searches } from './search.js';
import { rangeText } from './time.js';

/** @typedef {import('./query.js').Query} Query */

export class Explorer {
  tools = element('span', { class: 'tools' });
  #caption = element('p', { class: 'quiet caption' });
  #root;
  #signal;

  /** @param {HTMLElement} root @param {{height: number, isStacked: boolean}} style @param {AbortSignal} signal */
  constructor(root, style, signal) {
    this.#root = root;
    this.#signal = signal;
    this.form = new QueryForm(readQuery(), signal);
    this.searches = new Searches(signal);
    this.chart = new Chart({ ...style, onZoom: zoom }, signal);
    const toolbar = element('div', { class: 'toolbar' }, this.searches.status, this.tools);
    root.append(this.form.node, this.searches.notices, element('section', { class: 'card', 'aria-label': 'Chart' }, toolbar, this.chart.node, this.#caption, this.searches.remarks));
  }

  /**
   * Passes the address's query to `show`, and reports a failure.
   * @param {string[]} kinds The kinds of input to use if the address has no topic. @param {(query: Query) => Promise<void>} show
   */
  async run(kinds, show) {
    try {
      await show(await loadQuery(kinds, this.searches.signal));
    } catch (error) {
      this.chart.node.hidden ||= !this.#caption.textContent;
      this.searches.fail(error);
    }
  }

  /** @param {Query} query */
  showQuery(query) {
    this.form.show({ ...query }, this.#signal);
    this.tools.append(rangeButtons(query), switchLink(query, 'events', 'Show events'));
    if (!query.isRangeValid) this.searches.notify('warning', 'The time range in the link is invalid, so the last 15 minutes are shown');
  }

  /** @param {{sinceMs: number, untilMs: number}} range @param {(string | undefined)[]} notes */
  describe({ sinceMs, untilMs }, ...notes) {
    this.#caption.textContent = [rangeText(sinceMs, untilMs), ...notes].filter(Boolean).join(' · ');
  }

  /** @param {() => void} save */
  offerCsv(save) {
    this.tools.append(button('download-csv', 'CSV', save));
  }

  /** @param {string} title @param {Node} table @param {(import('./dom.js').Child | false)[]} notes */
  showTable(title, table, notes) {
    this.searches.signal.throwIfAborted();
    const caption = notes.flatMap((note) => (typeof note === 'string' ? withCode(`${note} `) : note || []));
    this.#root.append(element('section', { class: 'card', 'aria-label': title }, table, element('p', { class: 'quiet caption' }, ...caption)));
  }
}
