// A `fetch` to real gateways that loses the requests and answers that a test selects.

const reset = () => new TypeError("fetch failed", { cause: { code: "ECONNRESET" } });

/**
 * `decide` gets the route of each request, such as "PUT /keys", and returns what is lost: "request", "answer" or nothing.
 * `beforeLoss` runs between a request and the loss of its answer.
 */
export function lossy(decide, beforeLoss = () => {}) {
  return async (url, init) => {
    // A gateway refuses the first request of a client, to name its cluster.
    if (init.headers["Rangedb-Expected-Cluster"] === "unknown") return fetch(url, init);
    const lost = decide(`${init.method} ${new URL(url).pathname.replace(/^(\/keys|\/increment)\/.*/, "$1")}`);
    if (lost === "request") throw reset();
    const response = await fetch(url, init);
    if (!lost) return response;
    await response.arrayBuffer();
    await beforeLoss();
    throw reset();
  };
}

/** Loses the first answer of a route. */
export function losingAnswer(route, beforeLoss) {
  let count = 0;
  return lossy((sent) => sent === route && count++ === 0 && "answer", beforeLoss);
}
