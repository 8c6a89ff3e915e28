// The newest restorable moment, and the jobs that back up, verify, restore and rewind.

import { keyText } from "./bytes.js";
import { badge, fill, find, gauge, make, sentence } from "./dom.js";
import { duration, moment, size } from "./format.js";

const TONES = { running: "info", succeeded: "good", failed: "bad", cancelled: "idle" };

/** @param {Backups} backups */
export function showBackups({ restorable_age_ms: age, warnings, jobs }) {
  fill(find("restorable"), age === null ? "no restorable backup is known" : `restorable up to ${duration(age)} ago`);
  const hint = sentence("No backup job has run. `rangedb-cli admin backup create` makes a backup.");
  fill(
    find("jobs"),
    ...warnings.map((warning) => make("li", badge("warn", "warning"), make("p", ...sentence(warning)))),
    ...jobs.map(jobRow),
    jobs.length === 0 && make("li.empty", make("p", ...hint)),
  );
}

/** @param {BackupJob} job */
function jobRow(job) {
  const { done_bytes: done, total_bytes: total, closed_prefix_base64: closed } = job;
  const hasProgress = job.state === "running" && total > 0;
  const text = make(
    "div",
    make("p", make("b", `${job.kind} ${job.id} `), make("span.data", job.url)),
    make("p.muted.lines", [job.moment_ms && `as of ${moment(job.moment_ms)}`, job.message].filter(Boolean).join(" · ")),
    job.log_until_ms > 0 && make("p.muted", `change log until ${moment(job.log_until_ms)}`),
    hasProgress && gauge(done / total, "info", `${size(done)} of about ${size(total)}`),
    closed !== null && make("p", "Closed to applications: ", closed ? make("code", keyText(atob(closed))) : "all keys"),
    job.error && make("p.error", job.error),
  );
  return make("li", badge(TONES[job.state], job.state), text);
}
