// Reads the body of an answer line by line, as fast as the caller takes the lines.

import { type Answer, textOf } from "./transport.js";

const LINE_FEED = 10;

export class LineStream {
  readonly #answer: Answer;
  readonly #silenceMsMax: number | undefined;
  /** Complete lines, the next one last. */
  #lines: string[] = [];
  #partialLine: Uint8Array[] = [];

  constructor(answer: Answer, silenceMsMax?: number) {
    this.#answer = answer;
    this.#silenceMsMax = silenceMsMax;
  }

  /** The next line that has been received. */
  take(): string | undefined {
    return this.#lines.pop();
  }

  /** Waits for lines after all were taken. False once the stream has ended, broken or fallen silent. */
  async receive(): Promise<boolean> {
    const timer = this.#silenceMsMax && setTimeout(() => this.close(), this.#silenceMsMax);
    const chunk = await this.#answer.read().catch(() => undefined);
    clearTimeout(timer);
    if (!chunk) return false;
    const end = chunk.lastIndexOf(LINE_FEED);
    if (end >= 0) {
      this.#lines = textOf([...this.#partialLine, chunk.subarray(0, end)])
        .split("\n")
        .reverse();
      this.#partialLine = [];
    }
    if (end + 1 < chunk.length) this.#partialLine.push(chunk.subarray(end + 1));
    return true;
  }

  close(): void {
    this.#answer.cancel();
  }
}
