// A proxy for one gateway that runs the steps `lose` and `lost` of the scenarios. README.md describes them.
// Its argument is HOST:PORT for gRPC, or http://HOST:PORT for REST. It prints its own address in the same form. Then it
// answers each step on its input with one line, which is `ok` or says what is wrong. It ends with its input.

import { once } from "node:events";
import * as http from "node:http";
import * as http2 from "node:http2";
import { createInterface } from "node:readline";
import { buffer } from "node:stream/consumers";

const WRITES = ["put", "delete", "delete_range", "increment", "batch", "conditional", "commit"];
const KINDS = { writes: WRITES, reads: ["get", "get_many", "range", "begin"] };
/** The fields of a `PipelineOperation`, from number 3. */
const FIELDS = ["get", "put", "delete", "get_many", "increment", "range", "batch", "conditional", "commit", "begin"];
const ROUTES = {
  "GET /keys/": "get",
  "PUT /keys/": "put",
  "PATCH /keys/": "put",
  "DELETE /keys/": "delete",
  "DELETE /keys?": "delete_range",
  "POST /increment": "increment",
  "POST /batch": "batch",
  "POST /transactions/commit": "commit",
};
const GRPC_PREFIX_BYTES = 5;

/** The number and the content of each field of a protobuf message that has a length. The others must be varints. */
function* fieldsOf(message) {
  let at = 0;
  const varint = () => {
    let value = 0;
    for (let factor = 1; ; factor *= 128) {
      value += (message[at] & 127) * factor;
      if (!(message[at++] & 128)) return value;
    }
  };
  while (at < message.length) {
    const [tag, value] = [varint(), varint()];
    if (tag % 8 !== 2) continue;
    yield [tag >> 3, message.subarray(at, at + value)];
    at += value;
  }
}

/** The kind of each operation of a request. A first read that begins a transaction has the kind `begin`. */
function operationsOf({ method, url }, body) {
  const kindAmong = (names) => FIELDS.findLast((it) => names.includes(it));
  if (url === "/share") return JSON.parse(body).operations.map((it) => kindAmong(Object.keys(it)));
  if (url.endsWith("/Share")) {
    const names = (operation) => [...fieldsOf(operation)].map(([number]) => FIELDS[number - 3]);
    return [...fieldsOf(body.subarray(GRPC_PREFIX_BYTES))].map(([, it]) => kindAmong(names(it)));
  }
  if (url.startsWith("/rangedb."))
    return [
      url
        .split("/")[2]
        .replace(/\B[A-Z]/g, "_$&")
        .toLowerCase(),
    ];
  return [Object.entries(ROUTES).find(([route]) => `${method} ${url}`.startsWith(route))?.[1]];
}

/** The state of a step `lose`. */
class Loss {
  #sockets = new Set();
  #unanswered = 0;
  #shared = new Set();
  #hasHappened = false;

  constructor({ answers, requests, of }) {
    this.kinds = KINDS[of ?? "writes"];
    this.forwards = !requests;
    this.missing = answers || requests;
    if (!this.kinds || !this.missing || (answers && requests)) throw new Error("the step is invalid");
  }

  selects(operations) {
    return this.missing > 0 && operations.some((it) => this.kinds.includes(it));
  }

  /** Keeps a request open until the last one that is to be lost has been answered by the gateway. */
  async hold(socket, operations, send) {
    this.#sockets.add(socket);
    this.missing -= operations.filter((it) => this.kinds.includes(it)).length;
    this.#unanswered++;
    // A request that was refused as a whole, as by a gateway without Share, has shared nothing.
    const wasServed = !this.forwards || (await send().then(drain, () => false));
    for (const kind of operations) if (wasServed && (operations.length > 1 || kind === "begin")) this.#shared.add(kind);
    if (--this.#unanswered > 0 || this.missing > 0) return;
    this.#hasHappened = true;
    for (const held of this.#sockets) held.resetAndDestroy();
  }

  check({ shared = [] }) {
    if (!this.#hasHappened) throw new Error(`nothing was lost: ${this.missing} operations are missing`);
    const single = shared.filter((it) => !this.#shared.has(it));
    if (single.length > 0) throw new Error(`not shared: ${single.join(", ")}`);
  }
}

/** Reads an answer to its end, and returns whether it reports success. */
async function drain({ status, headers, body }) {
  await buffer(body);
  return status === 200 && !Number(headers["grpc-status"]);
}

const target = process.argv[2];
const isRest = target.startsWith("http://");
let [session, loss] = [];

async function sendRest({ method, url, headers }, body) {
  const [answer] = await once(http.request(target, { method, path: url, headers }).end(body), "response");
  return { status: answer.statusCode, headers: answer.headers, body: answer };
}

async function sendGrpc({ headers }, body) {
  if (!session || session.closed || session.destroyed)
    session = http2.connect(`http://${target}`).on("error", () => {});
  const stream = session.request(headers).end(body);
  const trailers = new Promise((resolve) => stream.once("trailers", resolve).once("close", () => resolve({})));
  const [{ ":status": status, ...others }] = await once(stream, "response");
  return { status, headers: others, body: stream, trailers };
}

/** By the port of the client. The socket of an HTTP/2 request is only a stand-in. */
const sockets = new Map();

async function serve(request, response) {
  const socket = sockets.get(request.socket.remotePort);
  const body = await buffer(request);
  const send = () => (isRest ? sendRest : sendGrpc)(request, body);
  const operations = operationsOf(request, body);
  if (socket && loss?.selects(operations)) return loss.hold(socket, operations, send);
  const answer = await send();
  response.once("close", () => answer.body.destroy());
  // An error of gRPC without a message is one frame of headers, which ends the stream.
  if ("grpc-status" in answer.headers) {
    return request.stream.respond({ ...answer.headers, ":status": answer.status }, { endStream: true });
  }
  response.writeHead(answer.status, answer.headers);
  for await (const chunk of answer.body) response.write(chunk);
  if (!isRest) response.addTrailers(await answer.trailers);
  response.end();
}

const server = (isRest ? http : http2).createServer((request, response) => {
  serve(request, response).catch(() => response.destroy());
});
server.on("connection", (socket) => {
  const port = socket.remotePort;
  sockets.set(port, socket.setNoDelay());
  socket.once("close", () => sockets.delete(port));
});
await once(server.listen(0, "127.0.0.1"), "listening");
console.log(`${isRest ? "http://" : ""}127.0.0.1:${server.address().port}`);

for await (const line of createInterface({ input: process.stdin })) {
  try {
    const [step, earlier] = [JSON.parse(line), loss];
    loss = undefined;
    if (step.do === "lose") loss = new Loss(step);
    else if (earlier) earlier.check(step);
    else throw new Error("nothing was lost: there is no step `lose`");
    console.log("ok");
  } catch (error) {
    console.log(error.message);
  }
}
process.exit();
