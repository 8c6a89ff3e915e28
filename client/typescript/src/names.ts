// Looks up host names for Node's connections. The system waits 5 s for each name server that is silent, which is longer
// than most attempts last. So a lookup outlives its attempt, and the next one finds the result.
// Invariants: a name has at most one running lookup; earlier addresses are used only while a lookup is overdue.

/** What this file uses of Node, whose types browsers lack. */
export interface Dns {
  lookup(host: string, options: object, done: (error: Error | null, addresses: Address[]) => void): void;
}

interface Address {
  address: string;
  family: number;
}

type Done = (error: Error | null, address: string | Address[], family?: number) => void;

interface Name {
  last?: Address[];
  /** Settles with the running lookup, or with `last` once that is overdue. */
  running?: Promise<Address[]> | undefined;
}

/** A name server that works has answered by then. */
const OVERDUE_MS = 500;
/** With a further name, all are forgotten. */
const NAMES_MAX = 1024;

const names = new Map<string, Name>();

/** The option `lookup` of an agent. */
export function lookupWith(dns: Dns): (host: string, options: { all?: boolean | undefined }, done: Done) => void {
  return (host, options, done) => {
    if (names.size >= NAMES_MAX && !names.has(host)) names.clear();
    const name = names.get(host) ?? {};
    names.set(host, name);
    name.running ??= lookUp(dns, host, options, name);
    name.running.then(
      (found) => (options.all ? done(null, found) : done(null, found[0]?.address ?? "", found[0]?.family)),
      (error) => done(error, []),
    );
  };
}

function lookUp(dns: Dns, host: string, options: object, name: Name): Promise<Address[]> {
  return new Promise((found, failed) => {
    const overdue = setTimeout(() => name.last && found(name.last), OVERDUE_MS);
    dns.lookup(host, { ...options, all: true }, (error, addresses) => {
      clearTimeout(overdue);
      name.running = undefined;
      if (error) return failed(error);
      name.last = addresses;
      found(addresses);
    });
  });
}
