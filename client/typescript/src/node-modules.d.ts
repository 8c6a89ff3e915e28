// What `node.ts` uses of Node. Its full types have globals, with which the other files could break browsers unnoticed.

declare module "node:crypto" {
  export function createPrivateKey(pem: string): object;
  export class X509Certificate {
    constructor(pem: string);
    readonly validTo: string;
    checkPrivateKey(key: object): boolean;
  }
}

declare module "node:fs" {
  export function existsSync(path: string): boolean;
  export function readFileSync(path: string): Uint8Array;
  export function statSync(path: string): { isFile(): boolean };
}

declare module "node:https" {
  export class Agent {
    constructor(options: { secureContext: object; keepAlive: boolean; timeout: number });
    destroy(): void;
  }
  export interface IncomingMessage extends AsyncIterable<Uint8Array> {
    statusCode: number;
    headers: Record<string, string>;
    destroy(): void;
  }
  export interface ClientRequest {
    on(event: "error", listener: (error: Error) => void): this;
    end(body: unknown): void;
  }
  export function request(url: string, options: object, answered: (answer: IncomingMessage) => void): ClientRequest;
}

declare module "node:path" {
  export function resolve(...paths: string[]): string;
}

declare module "node:process" {
  export const env: Record<string, string | undefined>;
}

declare module "node:timers" {
  export function setTimeout(action: () => void, ms: number): { unref(): void };
}

declare module "node:tls" {
  export function createSecureContext(texts: { ca: string; cert?: string; key?: string }): object;
}
