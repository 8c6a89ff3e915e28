// Warnings about calls that are probably mistakes, and about locks that were lost.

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

/** Whether an option is present without a value, as when it comes from a variable that is not set. */
export function isUnset<Options extends object>(options: Options, name: keyof Options): boolean {
  return name in options && (options[name] === undefined || options[name] === null);
}
