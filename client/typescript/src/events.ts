// Reads server-sent events. Owns: their syntax, and the detection of a silent connection. Must not know: what they mean.
// `EventSource` cannot send credentials, hides errors, and is missing in Node.

export interface ServerEvent {
  event?: string;
  id?: string;
  data?: string;
}

/** A gateway sends something at least every 15 s. */
const SILENCE_MS_MAX = 20_000;

export class EventStream {
  readonly #reader: ReadableStreamDefaultReader<Uint8Array>;
  readonly #decoder = new TextDecoder();
  /** Complete lines, the next one last. */
  #lines: string[] = [];
  #partialLine = "";

  constructor(response: Response) {
    if (!response.body || !response.headers.get("Content-Type")?.startsWith("text/event-stream")) {
      throw new SyntaxError("the answer is no stream of events");
    }
    this.#reader = response.body.getReader();
  }

  /** Returns `undefined` once the stream has ended, broken or fallen silent. An incomplete event is dropped. */
  async next(): Promise<ServerEvent | undefined> {
    const event: ServerEvent = {};
    for (;;) {
      const line = this.#lines.pop()?.trimEnd();
      if (line === undefined && !(await this.#receive())) return undefined;
      if (line === "" && event.data !== undefined) return event;
      const field = line && /^(event|id|data): ?/.exec(line);
      if (field) event[field[1] as keyof ServerEvent] = line.slice(field[0].length);
    }
  }

  close(): void {
    // The stream may have broken already.
    this.#reader.cancel().catch(() => {});
  }

  async #receive(): Promise<boolean> {
    const timer = setTimeout(() => this.close(), SILENCE_MS_MAX);
    const chunk = await this.#reader.read().catch(() => undefined);
    clearTimeout(timer);
    if (!chunk || chunk.done) return false;
    const lines = this.#decoder.decode(chunk.value, { stream: true }).split("\n");
    lines[0] = this.#partialLine + lines[0];
    this.#partialLine = lines.pop() ?? "";
    this.#lines = lines.reverse();
    return true;
  }
}
