// Reads server-sent events, and detects a silent connection. `EventSource` cannot send credentials, hides errors, and
// is missing in Node.

import { LineStream } from "./lines.js";

export interface ServerEvent {
  event?: string;
  id?: string;
  data?: string;
}

/** A gateway sends something at least every 15 s. */
const SILENCE_MS_MAX = 20_000;

export class EventStream {
  readonly #lines: LineStream;

  constructor(response: Response) {
    if (!response.headers.get("Content-Type")?.startsWith("text/event-stream")) {
      throw new SyntaxError("the answer is no stream of events");
    }
    this.#lines = new LineStream(response, SILENCE_MS_MAX);
  }

  /** Returns `undefined` once the stream has ended, broken or fallen silent. An incomplete event is dropped. */
  async next(): Promise<ServerEvent | undefined> {
    const event: ServerEvent = {};
    for (;;) {
      const line = this.#lines.take()?.trimEnd();
      if (line === undefined && !(await this.#lines.receive())) return undefined;
      if (line === "" && event.data !== undefined) return event;
      const field = line && /^(event|id|data): ?/.exec(line);
      if (field) event[field[1] as keyof ServerEvent] = line.slice(field[0].length);
    }
  }

  close(): void {
    this.#lines.close();
  }
}
