// Polls the engine's overview once per second and renders it.
// Client-supplied text, such as topics, is never parsed as HTML.

const POLL_INTERVAL_MS = 1000;
const TIMEOUT_MS = 8000;
const HISTORY = 60;

const $ = (id) => document.getElementById(id);

export function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children);
  return made;
}

export function short(value) {
  if (value >= 1e15) return value.toExponential(2).replace('+', '');
  if (value >= 1e12) return `${(value / 1e12).toFixed(2)}T`;
  if (value >= 1e9) return `${(value / 1e9).toFixed(2)}G`;
  if (value >= 1e6) return `${(value / 1e6).toFixed(2)}M`;
  if (value >= 1e4) return `${(value / 1e3).toFixed(1)}k`;
  return value.toFixed(0);
}

function duration(seconds) {
  const minutes = Math.floor(seconds / 60);
  if (minutes === 0) return `${seconds.toFixed(0)} s`;
  return minutes < 60 ? `${minutes} min` : `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

const rate = (value) => ({ text: short(value), number: value });
const percent = (value) => ({ text: `${value.toFixed(0)} %`, number: value, meter: value });

// Each table has column names and a function that builds its rows from an overview.
const TABLES = {
  'Records': {
    columns: ['input', 'decoded/s', 'kept/s', 'filtered/s', 'sampled out/s', 'summarized only/s', 'waiting', 'dropped', 'undecodable'],
    rows: (now) => now.decoders.map((one) => [one.input, ...[
      one.decoded_per_s, one.kept_per_s, one.filtered_per_s, one.sampled_out_per_s, one.summarized_only_per_s, one.waiting, one.dropped, one.undecodable,
    ].map(rate)]),
  },
  'Flow exporters with losses': {
    columns: ['exporter', 'input', 'lost/s', 'lost', 'unit'],
    rows: (now) => now.exporter_losses.map((one) => [one.name, one.input, rate(one.lost_per_s), rate(one.lost), one.unit]),
  },
  'Queues and sockets': {
    columns: ['name', 'datagrams/s', 'events/s', 'lost/s', 'busy', 'mode'],
    rows: (now) => now.ingest.map((queue) => [
      queue.name, rate(queue.datagrams_per_s), rate(queue.events_per_s), rate(queue.dropped_per_s), percent(queue.busy_percent), queue.mode,
    ]),
  },
  'Topics': { columns: ['topic', 'events/s', 'share'], rows: (now) => shares(now, now.traffic.topics) },
  'UDP senders': { columns: ['address', 'events/s', 'share'], rows: (now) => shares(now, now.traffic.senders) },
  'Durable subscriptions and groups': {
    columns: ['name', 'kind', 'lag', 'in flight', 'members'],
    rows: (now) => now.consumers.map((consumer) => [
      consumer.name, consumer.kind, consumer.lag === null ? 'no stream' : rate(consumer.lag), rate(consumer.in_flight),
      { text: consumer.late_members ? `${consumer.members}, ${consumer.late_members} late` : `${consumer.members}`, number: consumer.members },
    ]),
  },
  'Threads': {
    columns: ['name', 'CPU', 'busy', 'in handlers'],
    rows: (now) => now.threads.map((thread) => [thread.name, thread.cpu === null ? 'any' : rate(thread.cpu), percent(thread.busy_percent), percent(thread.work_percent)]),
  },
  'Links between threads': {
    columns: ['name', 'events', 'full'],
    rows: (now) => now.links.map((link) => [link.name, rate(link.events), percent(link.percent)]),
  },
};

function shares(now, traffic) {
  const all = Math.max(now.traffic.events_per_s, 1);
  return traffic.map((share) => [share.name, rate(share.events_per_s), percent((share.events_per_s * 100) / all)]);
}

const sortedBy = {};
const history = {};
let latest;

function showFindings(findings) {
  const shown = findings.map((finding) => element('article', { class: `finding ${finding.severity}` },
    element('h3', {}, finding.title), element('p', {}, finding.detail), element('p', { class: 'remedy' }, finding.remedy)));
  if (shown.length === 0) shown.push(element('article', { class: 'finding' }, element('h3', {}, 'Nothing is wrong')));
  // Do not re-render the all-clear message, so that screen readers do not announce it again.
  const text = shown.map((each) => each.querySelector('h3').textContent).join('\n');
  if ($('findings').dataset.text !== text || findings.length) $('findings').replaceChildren(...shown);
  $('findings').dataset.text = text;
}

// Records a rate, and returns a sparkline of the last minute.
function line(name, value) {
  const rates = (history[name] ??= []);
  rates.push(value);
  if (rates.length > HISTORY) rates.shift();
  const most = Math.max(...rates, 1);
  const points = rates.map((each, at) => `${HISTORY - rates.length + at},${(20 - (each / most) * 19).toFixed(2)}`);
  const svg = document.createElementNS('http://www.w3.org/2000/svg', 'svg');
  svg.setAttribute('viewBox', `0 0 ${HISTORY - 1} 21`);
  svg.setAttribute('preserveAspectRatio', 'none');
  svg.setAttribute('aria-hidden', 'true');
  const path = document.createElementNS(svg.namespaceURI, 'path');
  path.setAttribute('d', `M${points.join('L')}`);
  svg.append(path);
  return svg;
}

function showStages(stages) {
  $('stages').replaceChildren(...stages.map((stage) => element('li', {},
    element('div', {}, stage.name),
    element('div', { class: 'rate' }, `${short(stage.per_s)}/s`),
    element('div', { class: 'quiet' }, stage.unit),
    line(stage.name, stage.per_s),
    ...[...stage.losses].sort((one, other) => other.per_s - one.per_s || other.total - one.total).map((loss) => {
      const kinds = ['loss', loss.per_s > 0 && 'now', loss.is_kept && 'kept'].filter(Boolean).join(' ');
      return element('div', { class: kinds }, `${loss.reason}: ${short(loss.per_s)}/s, ${short(loss.total)} total`);
    }))));
}

function cell(value) {
  if (typeof value === 'string') return element('td', {}, value);
  const made = element('td', {}, value.text);
  if (value.meter !== undefined) made.prepend(element('meter', { min: 0, max: 100, value: value.meter, 'aria-hidden': 'true' }), ' ');
  return made;
}

// Sorts numbers in descending order and text in ascending order.
function sorted(rows, column) {
  if (column === undefined) return rows;
  return [...rows].sort(({ [column]: one }, { [column]: other }) => (
    one.number !== undefined && other.number !== undefined ? other.number - one.number : String(one.text ?? one).localeCompare(other.text ?? other)));
}

function makeTables() {
  for (const [title, { columns }] of Object.entries(TABLES)) {
    const heads = columns.map((name, column) => {
      const button = element('button', { type: 'button' }, name);
      button.addEventListener('click', () => {
        sortedBy[title] = sortedBy[title] === column ? undefined : column;
        showTables(latest);
      });
      return element('th', { scope: 'col' }, button);
    });
    const table = element('table', {}, element('thead', {}, element('tr', {}, ...heads)), element('tbody'));
    $('tables').append(element('section', { 'aria-label': title, hidden: '' }, element('h2', {}, title), table));
  }
}

function showTables(now) {
  if (!now) return;
  Object.entries(TABLES).forEach(([title, { rows }], at) => {
    const section = $('tables').children[at];
    const all = sorted(rows(now), sortedBy[title]);
    section.hidden = all.length === 0;
    section.querySelectorAll('th').forEach((head, column) => {
      if (sortedBy[title] === column) head.setAttribute('aria-sort', 'other');
      else head.removeAttribute('aria-sort');
    });
    section.querySelector('tbody').replaceChildren(...all.map((row) => element('tr', {}, ...row.map(cell))));
  });
}

function show(now) {
  latest = now;
  document.body.classList.toggle('decodes', now.decoders.length > 0);
  $('summary').textContent = `${now.state} for ${duration(now.seconds)} · ${(now.bits_per_s / 1e9).toFixed(2)} Gbit/s · ${short(now.in_flight)} in flight · `
    + `${short(now.dead_letters_held)} dead letters · latency p50 ${(now.latency_p50_ns / 1e3).toFixed(0)} µs, p99 ${(now.latency_p99_ns / 1e3).toFixed(0)} µs`;
  showFindings(now.findings);
  showStages(now.stages);
  showTables(now);
}

async function refresh() {
  const response = await fetch('overview', { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error(`HTTP status ${response.status}`);
  show(await response.json());
}

async function poll() {
  for (;;) {
    try {
      if (!document.hidden) await refresh();
      document.body.classList.remove('stale');
    } catch (error) {
      document.body.classList.add('stale');
      $('summary').textContent = `No connection to the engine: ${error.message}. The data below may be out of date.`;
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  }
}

makeTables();
poll();
