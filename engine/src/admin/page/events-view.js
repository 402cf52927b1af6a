// Draws the histogram and the table of the Events view. Senders' text is never parsed as HTML.

const SEVERITIES = ['emerg', 'alert', 'crit', 'err', 'warning', 'notice', 'info', 'debug'];
// The initial columns for events that have the first list of fields: syslog messages, and flows.
const PRESETS = [
  [['severity', 'message'], ['hostname', 'app', 'severity', 'message']],
  [['format', 'exporter'], ['src_addr', 'src_port', 'dst_addr', 'dst_port', 'protocol', 'bytes', 'packets', 'sampling_rate']],
];
const INITIAL_COLUMNS_MAX = 8;
const FIELDS_MAX = 100;
const CELL_CHARACTERS_MAX = 500;
const DAY_MS = 86_400_000;

export const $ = (id) => document.getElementById(id);
export const counted = (count, noun) => `${count.toLocaleString('en')} ${noun}${count === 1 ? '' : 's'}`;

export function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children);
  return made;
}

const timeText = (ms) => new Date(ms).toISOString().replace('T', ' ').slice(0, -1);

// Parses a payload. Numbers that JavaScript would round keep their digits.
function parse(payload) {
  const exact = (_, value, context) => (Number.isInteger(value) && !Number.isSafeInteger(value) && context ? JSON.rawJSON(context.source) : value);
  try {
    return JSON.parse(payload, exact);
  } catch {
    return undefined;
  }
}

const isObject = (value) => typeof value === 'object' && value !== null && Object.getPrototypeOf(value) === Object.prototype;

// Returns the fields of a JSON object by their dotted paths.
function flatten(object, prefix = '', fields = new Map()) {
  for (const [key, value] of Object.entries(object)) {
    if (isObject(value) && prefix.length < 200) flatten(value, `${prefix}${key}.`, fields);
    else if (value !== null) fields.set(prefix + key, value);
  }
  return fields;
}

// Converts a line from the engine to an event.
export function toEvent(line) {
  const payload = line.payload ?? `(base64) ${line.payload_base64}`;
  const json = parse(payload);
  const key = line.offset === null ? Symbol('live') : `${line.epoch}:${line.offset}:${line.topic}`;
  return { key, ms: line.received_time_ns / 1e6, topic: line.topic, payload, json, fields: isObject(json) ? flatten(json) : new Map() };
}

// Draws `counts`, a map from the start of each interval to its number of events. `zoom` receives a bar's time range.
export function drawHistogram({ sinceMs, untilMs, stepMs, stepName, counts }, zoom) {
  const starts = [];
  for (let start = sinceMs - (sinceMs % stepMs); start < untilMs; start += stepMs) starts.push(start);
  const most = Math.max(0, ...starts.map((start) => counts.get(start) ?? 0));
  const bars = $('bars');
  // The bars are reused, so that a click is not lost when a live update arrives.
  while (bars.children.length > starts.length) bars.lastChild.remove();
  while (bars.children.length < starts.length) bars.append(element('button', { type: 'button', tabindex: -1 }, element('span')));
  starts.forEach((start, index) => {
    const [bar, count] = [bars.children[index], counts.get(start) ?? 0];
    bar.title = `${timeText(start).slice(0, 19)}: ${counted(count, 'event')}`;
    bar.onclick = () => zoom(start, start + stepMs);
    bar.firstChild.style.height = count ? `max(2px, ${(100 * count) / most}%)` : 0;
  });
  const [first, span] = [starts[0], starts.length * stepMs];
  const [from, to] = span >= DAY_MS ? [5, 16] : [11, stepMs < 60_000 ? 19 : 16];
  $('axis').replaceChildren(...[0, 1, 2, 3, 4].map((quarter) => element('span', {}, timeText(first + (span * quarter) / 4).slice(from, to))));
  $('scale').textContent = most ? `up to ${most.toLocaleString('en')} per ${stepName}` : '';
}

export function clearHistogram() {
  for (const id of ['bars', 'axis', 'scale']) $(id).replaceChildren();
}

function initialColumns(events, names) {
  const share = (name) => events.filter((event) => event.fields.has(name)).length / events.length;
  const preset = PRESETS.find(([required]) => required.every((name) => share(name) === 1));
  if (preset) return preset[1].filter((name) => names.includes(name));
  // Events of different kinds are easier to read as they are.
  const common = names.filter((name) => share(name) >= 0.9).slice(0, INITIAL_COLUMNS_MAX);
  return common.length > 1 ? common : [];
}

function cell(name, value, isWide) {
  if (value === undefined) return element('td');
  const text = (typeof value === 'string' ? value : JSON.stringify(value)).slice(0, CELL_CHARACTERS_MAX);
  if (name === 'severity' && typeof value === 'number' && SEVERITIES[value]) {
    return element('td', { class: value <= 3 ? 'error' : value === 4 ? 'warning' : '' }, SEVERITIES[value]);
  }
  return element('td', isWide ? { class: 'wide' } : { class: typeof value === 'number' ? 'number' : '', 'data-label': name }, text);
}

function rows(event, columns, toggle) {
  const row = element('tr', { tabindex: 0, 'aria-expanded': Boolean(event.isOpen) },
    element('td', { class: 'time' }, timeText(event.ms)), element('td', {}, event.topic));
  if (columns.some((name) => event.fields.has(name))) {
    row.append(...columns.map((name) => cell(name, event.fields.get(name), name === 'message' && name === columns.at(-1))));
  } else {
    row.append(element('td', { class: 'wide', colspan: Math.max(columns.length, 1) }, event.payload.slice(0, CELL_CHARACTERS_MAX)));
  }
  row.onclick = () => getSelection().isCollapsed && toggle(event);
  row.onkeydown = ({ key }) => key === 'Enter' && toggle(event);
  if (!event.isOpen) return [row];
  const text = event.json === undefined ? event.payload : JSON.stringify(event.json, null, 2);
  return [row, element('tr', { class: 'detail' }, element('td', { colspan: columns.length + 3 }, element('pre', {}, text)))];
}

// Draws events, newest first. `chosen` lists the user's columns, if any, and `choose` receives a new list.
export function drawTable(events, chosen, { choose, toggle }) {
  const names = [...new Set([...events.flatMap((event) => [...event.fields.keys()].slice(0, FIELDS_MAX)), ...chosen ?? []])].slice(0, FIELDS_MAX);
  const columns = chosen ?? (events.length ? initialColumns(events, names) : []);
  const isNumber = (name) => name !== 'severity' && events.some((event) => typeof event.fields.get(name) === 'number');
  const heads = ['received', 'topic'].map((name) => element('th', { scope: 'col' }, name));
  heads.push(...(columns.length ? columns : ['payload']).map((name) => element('th', { scope: 'col', class: isNumber(name) ? 'number' : '' }, name)));
  document.querySelector('thead').replaceChildren(element('tr', {}, ...heads));
  document.querySelector('tbody').replaceChildren(...events.flatMap((event) => rows(event, columns, toggle)));
  $('results').hidden = events.length === 0;
  $('chooser').hidden = names.length === 0;

  const state = JSON.stringify([names.toSorted(), columns]);
  if ($('fields').dataset.state === state) return;
  $('fields').dataset.state = state;
  $('fields').replaceChildren(...names.map((name) => {
    const box = element('input', { type: 'checkbox', name });
    box.checked = columns.includes(name);
    // The message stays last, where it gets the remaining width.
    const added = [...columns, name].toSorted((one, other) => (one === 'message') - (other === 'message'));
    box.onchange = () => choose(box.checked ? added : columns.filter((column) => column !== name));
    return element('label', {}, box, name);
  }));
}
