// Begins the runs of a transaction. After several conflicts the gateway is asked to reserve what the last run has read and
// written (docs/internals/transactions.md).

import { compare, type Span, toBase64 } from "./data.js";
import type { Gateways, StepOptions } from "./gateways.js";

export interface Begun {
  token: string;
  id: string;
  reserved?: boolean;
}

/** Gateways reserve nothing before this many runs are lost. */
const LOSSES_MIN = 3;
/** Beyond these limits, neighbouring spans are joined. */
const SPANS_MAX = 10_000;
const BYTES_MAX = 1 << 20;

export async function begin(
  gateways: Gateways,
  settings: object,
  { losses, spans }: { losses: number; spans: () => Span[] },
  options: StepOptions,
): Promise<Begun> {
  const body = losses < LOSSES_MIN ? settings : { ...settings, lost_attempts: losses, reserve: joined(spans()) };
  return post(gateways, "/transactions", body, options);
}

/** Ends the reservation of a run that may have sent no commit, by one without writes. After a failure it expires. */
export async function release(gateways: Gateways, begun: Begun | undefined): Promise<void> {
  if (!begun?.reserved) return;
  const body = { token: begun.token, reads: [] };
  await gateways.cleanUp((options) => post(gateways, "/transactions/commit", body, options));
}

async function post<Answer>(gateways: Gateways, path: string, body: object, options: StepOptions): Promise<Answer> {
  const read = (response: Response): Promise<Answer> => response.json();
  return gateways.call({ method: "POST", path, body: JSON.stringify(body), read }, gateways.limit(options));
}

function joined(spans: Span[]): object[] {
  spans.sort((a, b) => compare(a.start, b.start));
  const longest = spans.reduce((most, { start, end }) => Math.max(most, start.length + end.length), 1);
  const length = Math.ceil(spans.length / Math.min(SPANS_MAX, BYTES_MAX / longest));
  const result = [];
  for (let at = 0; at < spans.length; at += length) {
    const { start, end } = spans.slice(at, at + length).reduce(covering);
    result.push({ start_base64: toBase64(start), end_base64: toBase64(end) });
  }
  return result;
}

function covering(first: Span, { end }: Span): Span {
  const reachesFurther = end.length === 0 || (first.end.length > 0 && compare(end, first.end) > 0);
  return reachesFurther ? { start: first.start, end } : first;
}
