// What placement is changing, and why other changes cannot start.

import { badge, fill, find, make, sentence } from "./dom.js";
import { count } from "./format.js";

/** @param {Cluster | null} cluster */
export function showMoves(cluster) {
  const [summary, list] = [find("move-summary"), find("move-list")];
  if (!cluster) {
    fill(summary);
    return fill(list, make("li.empty", "Nothing moves while placement has no leader."));
  }
  const { moves, move_count, blocked, blocked_count } = cluster;
  fill(summary, `${count(move_count)} running, ${count(blocked_count)} waiting`);
  const running = moves.map(({ range_id, description, reason }) => {
    const text = make("div", make("p", make("b", `Range ${range_id}: `), description), make("p.muted", reason));
    return make("li", badge("busy", "running"), text);
  });
  const waiting = blocked.map((reason) => make("li", badge("warn", "waiting"), make("p", ...sentence(reason))));
  const unlisted = move_count + blocked_count - moves.length - blocked.length;
  fill(
    list,
    ...running,
    ...waiting,
    unlisted > 0 && make("li.muted", `and ${count(unlisted)} more`),
    move_count + blocked_count === 0 && make("li.empty", "Nothing is moving, and no change is waiting."),
  );
}
