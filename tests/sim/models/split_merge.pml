/*
 * Splits and merges with epochs (docs/internals/ranges.md).
 * `tests/sim/models/run.sh long split_merge` checks it with spin. It stands for:
 *
 *   storage-node/replica/src/apply.rs
 *   storage-node/replica/src/split.rs
 *   storage-node/replica/src/merge.rs
 *   storage-node/multiraft/src/merge/mod.rs
 *
 * Property: every replica that may serve a key has its last acknowledged write, whichever range took it.
 *
 * A range is split at the key. The right part is then frozen, and either merged back or thawed and frozen again. Raft
 * is left out: each range has one log of committed entries. Each node applies both logs at its own pace, and proposes
 * whatever its state allows, however old that is, which covers late proposals, repeated commands, and new leaders.
 *
 * Each BUG_ plants a mistake that the check must find. ENTRIES bounds each log.
 */
#include "planted.pml"

bit BUG_WRITE_IGNORES_THE_EPOCH, BUG_MERGE_IGNORES_THE_EPOCH, BUG_MERGE_DOES_NOT_WAIT, BUG_THAW_BY_THE_VERSION_ALONE;
bit BUG_THAW_AT_ANY_TIME, BUG_FROZEN_RANGE_WRITES, BUG_FROZEN_RANGE_READS;

#define NODES 2

mtype = { WRITE, SPLIT, MERGE, RAISE_VERSION, FREEZE, THAW };

/*
 * `version` is that of the left range: for which the entry was planned, or which a freeze or a thaw names. `freeze` is
 * the index of the freeze in a merge.
 */
typedef Entry { mtype kind; byte version; byte freeze };
Entry left_log[ENTRIES], right_log[ENTRIES];
byte left_last, right_last;

/* By node. The value of the key is the log and the index of its write. */
byte left_applied[NODES], left_version[NODES] = 1, value[NODES];
bit left_has_key[NODES] = 1;
byte right_applied[NODES], right_version[NODES], frozen_for[NODES], frozen_at[NODES];
/* The right replica exists. It stays for a moment after a merge, when it applies nothing any more. */
bit has_right[NODES], is_absorbed[NODES];

/* A write is acknowledged as soon as any node has applied it. */
byte acknowledged, left_answered, right_answered;

#define propose(log, last, what, of_version, at) \
    log[last].kind = what; log[last].version = of_version; log[last].freeze = at; last++

inline write(n, id, applied, answered) {
    value[n] = id;
    acknowledged = (applied >= answered -> id : acknowledged)
}

inline advance(applied, answered) {
    applied++;
    answered = (applied > answered -> applied : answered)
}

#define LEFT(n) left_log[left_applied[n]]
#define RIGHT(n) right_log[right_applied[n]]
#define is_current(n) (LEFT(n).version == left_version[n])
#define is_applicable_merge(n) \
    (LEFT(n).kind == MERGE && !left_has_key[n] && (is_current(n) || BUG_MERGE_IGNORES_THE_EPOCH))
#define waits_for_right(n) (is_applicable_merge(n) && right_applied[n] < LEFT(n).freeze && !BUG_MERGE_DOES_NOT_WAIT)

inline apply_left(n) {
    if
    :: LEFT(n).kind == WRITE && (is_current(n) || BUG_WRITE_IGNORES_THE_EPOCH) ->
        write(n, 10 + left_applied[n], left_applied[n], left_answered)
    :: LEFT(n).kind == SPLIT && is_current(n) ->
        left_version[n]++; left_has_key[n] = 0; has_right[n] = 1; right_version[n] = left_version[n]
    :: LEFT(n).kind == RAISE_VERSION && is_current(n) -> left_version[n]++
    :: is_applicable_merge(n) ->
        left_version[n] = (left_version[n] > right_version[n] -> left_version[n] : right_version[n]) + 1;
        left_has_key[n] = 1; is_absorbed[n] = 1
    :: else
    fi;
    advance(left_applied[n], left_answered)
}

inline apply_right(n) {
    if
    :: RIGHT(n).kind == WRITE && (frozen_for[n] == 0 || BUG_FROZEN_RANGE_WRITES) ->
        write(n, 20 + right_applied[n], right_applied[n], right_answered)
    :: RIGHT(n).kind == FREEZE && frozen_for[n] == 0 ->
        frozen_for[n] = RIGHT(n).version; frozen_at[n] = right_applied[n] + 1
    :: RIGHT(n).kind == THAW && frozen_for[n] == RIGHT(n).version -> frozen_for[n] = 0; frozen_at[n] = 0
    :: else
    fi;
    advance(right_applied[n], right_answered)
}

#define may_propose_left (left_last < ENTRIES)
#define may_propose_right(n) (right_last < ENTRIES && has_right[n])
#define is_merge_impossible(n) \
    (left_version[n] > frozen_for[n] && (!left_has_key[n] || BUG_THAW_BY_THE_VERSION_ALONE) || BUG_THAW_AT_ANY_TIME)

/* A read is confirmed by a quorum, so its replica has applied the whole log of its range. */
#define left_serves(n) (left_has_key[n] && left_applied[n] == left_last)
#define right_serves(n) \
    (has_right[n] && right_applied[n] == right_last && (frozen_for[n] == 0 || BUG_FROZEN_RANGE_READS))

#define NODE(n) \
    :: d_step { left_applied[n] < left_last && !waits_for_right(n) -> apply_left(n) } \
    :: d_step { has_right[n] && !is_absorbed[n] && right_applied[n] < right_last -> apply_right(n) } \
    :: d_step { has_right[n] && is_absorbed[n] -> has_right[n] = 0 } \
    :: d_step { may_propose_left && left_has_key[n] -> propose(left_log, left_last, WRITE, left_version[n], 0) } \
    :: d_step { may_propose_left && left_version[n] == 1 -> propose(left_log, left_last, SPLIT, 1, 0) } \
    :: d_step { \
        may_propose_left && frozen_for[n] > 0 && has_right[n] -> \
        propose(left_log, left_last, MERGE, frozen_for[n], frozen_at[n]) } \
    :: d_step { \
        may_propose_left && !left_has_key[n] -> propose(left_log, left_last, RAISE_VERSION, left_version[n], 0) } \
    :: d_step { may_propose_right(n) && frozen_for[n] == 0 -> propose(right_log, right_last, WRITE, 0, 0) } \
    :: d_step { \
        may_propose_right(n) && frozen_for[n] == 0 && !left_has_key[n] -> \
        propose(right_log, right_last, FREEZE, left_version[n], 0) } \
    :: d_step { \
        may_propose_right(n) && frozen_for[n] > 0 && is_merge_impossible(n) -> \
        propose(right_log, right_last, THAW, frozen_for[n], 0) } \
    :: d_step { assert(!left_serves(n) && !right_serves(n) || value[n] == acknowledged) }

init {
    atomic {
        plant(BUG_WRITE_IGNORES_THE_EPOCH); plant(BUG_MERGE_IGNORES_THE_EPOCH); plant(BUG_MERGE_DOES_NOT_WAIT);
        plant(BUG_THAW_BY_THE_VERSION_ALONE); plant(BUG_THAW_AT_ANY_TIME); plant(BUG_FROZEN_RANGE_WRITES);
        plant(BUG_FROZEN_RANGE_READS)
    }
    do
    NODE(0) NODE(1)
    od
}
