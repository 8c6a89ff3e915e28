// Numbers and times for people. A figure that is not known is NaN or null, and is shown as a dash.

const UNKNOWN = "–";
const WHOLE = new Intl.NumberFormat("en");
const SHORT = new Intl.NumberFormat("en", { maximumSignificantDigits: 3, notation: "compact" });
const ROUNDED = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
/** The bits of a version below its milliseconds. */
const LOGICAL_BITS = 18n;

/** @param {(value: number) => string} write @returns {(value: number | null | undefined) => string} */
const ifKnown = (write) => (value) => (typeof value === "number" && Number.isFinite(value) ? write(value) : UNKNOWN);

export const count = ifKnown((value) => WHOLE.format(value));

export const rate = ifKnown((value) => SHORT.format(value < 10 ? Math.round(10 * value) / 10 : Math.round(value)));

export const percent = ifKnown((share) => `${Math.round(100 * share)}%`);

export const size = ifKnown((bytes) => {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${ROUNDED.format(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
});

/** The size of ranges, of which some may not be measured yet. @param {Cluster | RangeGroup} of @param {number} ranges */
export function sizeOfRanges({ size_bytes, measured_ranges }, ranges) {
  if (measured_ranges === 0) return UNKNOWN;
  return `${measured_ranges < ranges ? "≥ " : ""}${size(size_bytes)}`;
}

export const latency = ifKnown((seconds) => {
  if (seconds === 0) return "0";
  if (seconds < 0.001) return `${Math.round(seconds * 1e6)} µs`;
  return seconds < 1 ? `${ROUNDED.format(seconds * 1000)} ms` : `${ROUNDED.format(seconds)} s`;
});

export const duration = ifKnown((ms) => {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
});

/** @param {number} number @param {string} noun */
export const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/** Local time; with the date unless it is today. @param {number} unixMs */
export function moment(unixMs) {
  const date = new Date(unixMs);
  const time = date.toTimeString().slice(0, 8);
  if (date.toDateString() === new Date().toDateString()) return time;
  const day = [date.getFullYear(), date.getMonth() + 1, date.getDate()].map((part) => `${part}`.padStart(2, "0"));
  return `${day.join("-")} ${time}`;
}

/** When a version was written. @param {string} version */
export const versionMoment = (version) => moment(Number(BigInt(version) >> LOGICAL_BITS));
