// Reads the body of an answer line by line, as fast as the caller takes the lines.

export class LineStream {
  readonly #reader: ReadableStreamDefaultReader<Uint8Array>;
  readonly #decoder = new TextDecoder();
  readonly #silenceMsMax: number | undefined;
  /** Complete lines, the next one last. */
  #lines: string[] = [];
  #partialLine = "";

  constructor(response: Response, silenceMsMax?: number) {
    if (!response.body) throw new SyntaxError("the answer has no body");
    this.#reader = response.body.getReader();
    this.#silenceMsMax = silenceMsMax;
  }

  /** The next line that has been received. */
  take(): string | undefined {
    return this.#lines.pop();
  }

  /** Waits for lines after all were taken. False once the stream has ended, broken or fallen silent. */
  async receive(): Promise<boolean> {
    const timer = this.#silenceMsMax && setTimeout(() => this.close(), this.#silenceMsMax);
    const chunk = await this.#reader.read().catch(() => undefined);
    clearTimeout(timer);
    if (!chunk || chunk.done) return false;
    const lines = this.#decoder.decode(chunk.value, { stream: true }).split("\n");
    lines[0] = this.#partialLine + lines[0];
    this.#partialLine = lines.pop() ?? "";
    this.#lines = lines.reverse();
    return true;
  }

  close(): void {
    // The stream may have broken already.
    this.#reader.cancel().catch(() => {});
  }
}
