// Formats and parses times in the zone that the address selects. The default is UTC, as on the command line.

import { parameters } from './address.js';

export const DAY_MS = 86_400_000;
export const LOCAL_ZONE = new Intl.DateTimeFormat().resolvedOptions().timeZone ?? 'UTC';

/** @type {Map<string, Intl.DateTimeFormat>} */
const formats = new Map();

function offsetFormat() {
  const timeZone = parameters().get('tz') ?? 'UTC';
  let format = formats.get(timeZone);
  try {
    format ??= new Intl.DateTimeFormat('en', { timeZone, timeZoneName: 'longOffset' });
  } catch {
    format = new Intl.DateTimeFormat('en', { timeZone: 'UTC', timeZoneName: 'longOffset' });
  }
  formats.set(timeZone, format);
  return format;
}

/** Returns the name of the zone in use. */
export const zone = () => offsetFormat().resolvedOptions().timeZone;

/** @param {number} ms */
function offsetMs(ms) {
  const [, sign, hours = 0, minutes = 0] = /GMT([+−-])(\d+):(\d+)/.exec(offsetFormat().format(ms)) ?? [];
  return (sign === '+' ? 1 : -1) * (Number(hours) * 60 + Number(minutes)) * 60_000;
}

/**
 * Returns a time as `2026-12-20 10:30:00.000`.
 * @param {number} ms
 */
export const preciseText = (ms) => new Date(ms + offsetMs(ms)).toISOString().replace('T', ' ').slice(0, -1);
/** @param {number} ms */
export const timeText = (ms) => preciseText(ms).slice(0, 19);
/** @param {number} ms */
export const clockText = (ms) => preciseText(ms).slice(11, 19);

/** @param {number} sinceMs @param {number} untilMs */
export function rangeText(sinceMs, untilMs) {
  const [since, until] = [timeText(sinceMs), timeText(untilMs)];
  return `${since} to ${since.slice(0, 10) === until.slice(0, 10) ? until.slice(11) : until} ${zone()}`;
}

/**
 * Parses the value of a `datetime-local` input.
 * @param {string} text
 */
export function fromInput(text) {
  const wallMs = Date.parse(`${text}Z`);
  return wallMs - offsetMs(wallMs - offsetMs(wallMs));
}

/**
 * Returns a time for the address, where it is always in UTC.
 * @param {number} ms
 */
export const toAddress = (ms) => new Date(ms).toISOString().replace('.000', '');

/**
 * Parses a time in the address. Returns `NaN` if it is invalid.
 * @param {string} text
 */
export function fromAddress(text) {
  // A `+` that was not encoded arrives as a space.
  const ms = Date.parse(/T[\d:.]+$/.test(text) ? `${text}Z` : text.replace(/ (\d\d:\d\d)$/, '+$1'));
  return ms >= 0 && ms < Date.UTC(2500) ? ms : NaN;
}
