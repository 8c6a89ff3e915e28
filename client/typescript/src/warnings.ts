// Warnings about what leaves results right, but costs time or holds a lock too long.

interface Process {
  emitWarning?: (message: string, type: string) => void;
}

/** The messages of `warnOnce`, which are constants. */
const shown = new Set<string>();

/** A `RangeDBWarning` of Node's process, or in a browser a message on the console. */
export function warn(message: string): void {
  const { process } = globalThis as { process?: Process };
  if (process?.emitWarning) process.emitWarning(message, "RangeDBWarning");
  else console.warn(`RangeDBWarning: ${message}`);
}

export function warnOnce(message: string): void {
  if (shown.has(message)) return;
  shown.add(message);
  warn(message);
}
