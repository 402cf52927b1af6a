// The Senders view: lists the senders of each input, with the silent ones first.

import { link, parameters, remember } from './address.js';
import { getJson, messageOf, request } from './api.js';
import { isOutage, keepLoaded } from './connection.js';
import { element, notice, update } from './dom.js';
import { condition } from './filter.js';
import { counted, duration, measure, short } from './format.js';
import { between } from './query.js';
import { sortableTable } from './table.js';
import { timeText, zone } from './time.js';

/**
 * @typedef {object} Sender
 * @property {string} address
 * @property {string | null} hostname
 * @property {boolean} is_relay
 * @property {'silent' | 'steady' | 'occasional'} state
 * @property {number} messages
 * @property {number} records
 * @property {number} messages_per_s
 * @property {number} usual_messages_per_s
 * @property {number} last_seen_ns
 * @property {number} quiet_seconds
 * @property {number | null} silent_after_seconds
 * @property {number} lost_records
 * @property {number} lost_datagrams
 * @property {number} duplicates
 * @property {number} shed
 * @property {number} rate_limited
 * @property {number | null} last_rate_limited_ns
 * @property {number} undecodable
 * @property {number | null} clock_offset_seconds
 */
/** @typedef {{input: string, topics: string | null, unlisted_messages: number, senders: Sender[]}} Listing */
/** @typedef {import('./table.js').RichCell} RichCell */

const COLUMNS = ['sender', 'host', 'input', 'state', 'last message', 'messages/s', 'messages', 'records', 'lost', 'undecodable', 'clock', 'duplicates', 'events'];
const STATES = ['occasional', 'steady', 'silent'];
const POLL_INTERVAL_MS = 2000;
const ROWS_MAX = 500;
/** The time before a sender's last message that its links show. */
const RANGE_MS = 15 * 60_000;
/** A smaller offset is only the rounding of timestamps. */
const CLOCK_NOISE_S = 1.5;
const CLOCK_WARNING_S = 60;

/** @param {number} number @returns {RichCell} */
const count = (number) => ({ text: short(number), number, title: number.toLocaleString('en') });

/** @param {Sender} sender @returns {RichCell} */
function stateCell({ state, silent_after_seconds: limit, usual_messages_per_s: usual }) {
  const title = state === 'silent' ? `It used to send ${measure(usual, 'messages/s')}`
    : limit === null ? 'Its silence would raise no finding' : `Reported after ${duration(limit)} without a message`;
  return { text: state, number: STATES.indexOf(state), title, class: { silent: 'problem', steady: 'good', occasional: 'quiet' }[state] };
}

/** @param {Sender} sender @returns {RichCell} */
function lossCell(sender) {
  const kinds = Object.entries({ records: sender.lost_records, datagrams: sender.lost_datagrams, shed: sender.shed, 'rate-limited': sender.rate_limited });
  const parts = kinds.filter(([, number]) => number > 0).map(([kind, number]) => `${short(number)} ${kind}`);
  if (sender.last_rate_limited_ns !== null && sender.rate_limited === 0) parts.push('rate-limited');
  return { text: parts.join(', ') || '0', number: kinds.reduce((sum, [, number]) => sum + number, 0), class: parts.length ? 'warning' : undefined };
}

/** @param {number | null} offset @returns {RichCell} */
function clockCell(offset) {
  if (offset === null) return { text: '' };
  const size = Math.abs(offset);
  const text = size < CLOCK_NOISE_S ? 'in sync' : `${duration(size < CLOCK_WARNING_S ? size : size + CLOCK_NOISE_S)} ${offset > 0 ? 'ahead' : 'behind'}`;
  return { text, number: size, class: size >= CLOCK_WARNING_S ? 'warning' : undefined };
}

/** @param {Listing} listing @param {Sender} sender @param {boolean} mayForget */
function actions({ input, topics }, { address, last_seen_ns: lastNs, quiet_seconds: quiet }, mayForget) {
  const node = element('span', { class: 'actions' });
  if (topics !== null) {
    const lastMs = Math.ceil(lastNs / 1e9) * 1000;
    const range = quiet * 1000 > RANGE_MS / 2 ? between(lastMs - RANGE_MS, lastMs + 60_000) : {};
    const where = topics.includes('{source}') ? null : condition('source', address);
    const events = { topic: topics.replaceAll('{source}', address), where, ...range };
    node.append(element('a', { class: 'logs', href: link('events', events) }, 'Logs'), element('a', { class: 'explore', href: link('explore', events) }, 'Explore'));
  }
  if (mayForget) node.append(element('button', { type: 'button', 'data-input': input, 'data-address': address, 'aria-label': `Forget ${address}` }, 'Forget'));
  return node;
}

/** @param {Listing} listing @param {Sender} sender @param {boolean} mayForget @returns {import('./table.js').Cell[]} */
const row = (listing, sender, mayForget) => [
  sender.address,
  sender.is_relay ? { text: 'several', class: 'quiet', title: `A relay for ${sender.hostname} and others` } : { text: sender.hostname ?? '', title: sender.hostname ?? undefined },
  listing.input,
  stateCell(sender),
  // The getters run only for the rows that are shown.
  { text: `${duration(sender.quiet_seconds)} ago`, number: sender.quiet_seconds, get title() { return `${timeText(sender.last_seen_ns / 1e6)} ${zone()}`; } },
  { text: measure(sender.messages_per_s), number: sender.messages_per_s },
  count(sender.messages),
  count(sender.records),
  lossCell(sender),
  { ...count(sender.undecodable), class: sender.undecodable ? 'warning' : undefined },
  clockCell(sender.clock_offset_seconds),
  count(sender.duplicates),
  { text: '', get node() { return actions(listing, sender, mayForget); } },
];

/** @param {Listing} listing */
const unlisted = ({ input, unlisted_messages: number }) => notice('warning', `Input ${input} has had more senders than senders.max_per_input. This list leaves out ${counted(number, 'message')}.`);

/** @param {HTMLElement} root @param {AbortSignal} signal */
export function mount(root, signal) {
  /** @type {{inputs: Listing[], may_forget: boolean}} */
  let data = { inputs: [], may_forget: false };
  const table = sortableTable('senders', COLUMNS, 4, ROWS_MAX);
  const [status, notices, errors, hint] = [element('p', { id: 'status', class: 'quiet' }), element('div'), element('div', { role: 'alert' }), element('p', { class: 'quiet' })];
  const text = element('input', { id: 'find', type: 'search', placeholder: 'address, host or input', 'aria-label': 'Find a sender', value: parameters().get('find') ?? '', oninput: filter });
  const state = element('select', { id: 'state', 'aria-label': 'State', onchange: filter }, new Option('all states', ''), ...STATES.toReversed().map((name) => new Option(name)));
  state.value = STATES.find((name) => name === parameters().get('state')) ?? '';

  function filter() {
    remember({ find: text.value, state: state.value });
    show();
  }

  function show() {
    const words = text.value.toLowerCase().split(' ');
    const all = data.inputs.flatMap((listing) => listing.senders.map((sender) => ({ listing, sender })));
    const silentCount = all.filter(({ sender }) => sender.state === 'silent').length;
    const matches = all.filter(({ listing, sender }) => (!state.value || sender.state === state.value)
      && words.every((word) => `${sender.address} ${sender.hostname ?? ''} ${listing.input}`.toLowerCase().includes(word)));
    matches.sort((one, other) => Number(other.sender.state === 'silent') - Number(one.sender.state === 'silent'));
    table.show(matches.map(({ listing, sender }) => row(listing, sender, data.may_forget)));
    table.node.hidden = matches.length === 0;
    const shownCount = Math.min(matches.length, ROWS_MAX);
    status.textContent = `${counted(all.length, 'sender')}, ${silentCount} silent${shownCount < all.length ? ` · ${shownCount} shown` : ''}`;
    update(notices, data.inputs.filter((listing) => listing.unlisted_messages > 0).map(unlisted));
    if (all.length === 0) hint.textContent = 'Nothing has sent to an input whose topics you may read.';
    else hint.textContent = silentCount > 0 && !data.may_forget ? 'If a device is retired, run: eventstream senders forget ADDRESS' : '';
  }

  async function refresh() {
    data = await getJson('senders/data', signal);
    errors.replaceChildren();
    table.node.classList.remove('stale');
    show();
    // A long list is requested less often.
    return POLL_INTERVAL_MS + data.inputs.reduce((sum, { senders }) => sum + senders.length, 0);
  }

  /** @param {unknown} error */
  function fail(error) {
    if (isOutage(error)) return;
    table.node.classList.add('stale');
    errors.replaceChildren(notice('problem', messageOf(error)));
  }

  /** @param {string} input @param {string} address */
  async function forget(input, address) {
    await request(`senders/data?${new URLSearchParams({ input, address })}`, { method: 'DELETE', signal });
    await refresh();
  }

  table.node.addEventListener('click', ({ target }) => {
    const { input, address } = target instanceof HTMLButtonElement ? target.dataset : { input: '', address: '' };
    if (input && address) forget(input, address).catch(fail);
  });
  root.append(errors, notices, element('section', { class: 'card', 'aria-label': 'Senders' }, element('div', { class: 'toolbar' }, text, state, status), table.node, hint));
  keepLoaded(signal, refresh, fail);
}
