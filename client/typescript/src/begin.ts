// Begins the runs of a transaction, and ends their reservations (docs/internals/contention.md).

import { InvalidArgumentError } from "./errors.js";
import type { Gateways, StepOptions } from "./gateways.js";

export interface Begun {
  token: string;
  id: string;
  reserved?: boolean;
}

/** `retryToken` is the newest one of the transaction's conflicts. */
export async function begin(
  gateways: Gateways,
  settings: object,
  options: StepOptions,
  retryToken?: string,
): Promise<Begun> {
  try {
    return await post(gateways, "/transactions", { ...settings, retry_token: retryToken }, options);
  } catch (error) {
    // A gateway of 0.4.0 refuses the member, which one of a later release has given during an upgrade.
    if (retryToken && error instanceof InvalidArgumentError) return begin(gateways, settings, options);
    throw error;
  }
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
