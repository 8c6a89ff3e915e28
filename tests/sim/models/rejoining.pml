/*
 * Deferred syncs and rejoining replicas (docs/internals/durability.md).
 * `tests/sim/models/run.sh long rejoining` checks it with spin. It stands for:
 *
 *   storage-node/replica/src/core/rejoining.rs
 *
 * Properties, for one range with three voters and up to FAILURES power failures:
 *
 *   1. Every leader has all acknowledged entries, so replicas never differ.
 *   2. While at most one replica is rejoining, the newest log has all acknowledged entries.
 *   3. The newest log, which a recovery takes, always has the acknowledged entries that were not deferrable.
 *   4. A heartbeat commits only entries that equal those of the leader.
 *
 * The first entry of a term stands for all entries that are synced at once; the others are deferrable. A leader never
 * withdraws an acknowledgement here, which covers those that arrive late. A crash of the process changes nothing that
 * the model has, and a replica that syncs every write is one whose timer fires at once.
 *
 * Each BUG_ plants a mistake that the check must find. TERMS and ENTRIES bound a run.
 */
#include "planted.pml"

bit BUG_VOTES_WHILE_REJOINING, BUG_NO_NONCE, BUG_REJOINS_AT_THE_ANSWER, BUG_DEFERS_EVERYTHING, BUG_TRUSTS_HEARTBEATS;

/* A log is a number with two bits for the term of each entry, the first entry lowest. */
#define prefix(log, n) ((log) & ((1 << (2 * (n))) - 1))
#define term_at(log, i) ((((log) << 2) >> (2 * (i))) & 3)
#define length(log) (((log) > 0) + ((log) > 3) + ((log) > 15) + ((log) > 63))
#define contains(log, part) (prefix(log, length(part)) == (part))
#define rank(log) (term_at(log, length(log)) * 8 + length(log))
#define newer(a, b) (rank(a) > rank(b) -> (a) : (b))
#define is_deferrable(log, i) (BUG_DEFERS_EVERYTHING || term_at(log, i) == term_at(log, (i) - 1))

/* `synced` is what a power failure leaves of `written`. Terms and the mark `rejoining` are always synced. */
byte term[3], written[3], synced[3];
bit rejoining[3], leads[3];
/* By leader and follower. */
byte matched[9];
/* The end of the leader's log in an answer to a rejoining replica; 0: none. An answer holds only in its term. */
byte target[3];

byte terms, failures;
/* The acknowledged entries, and those up to the last one that was not deferrable. */
byte committed, durable;
hidden byte at, newest;

/* A new term is synced, and with it all earlier writes. */
inline adopt_term(r, new) {
    if
    :: term[r] < new -> term[r] = new; synced[r] = written[r]; target[r] = 0; step_down(r)
    :: else
    fi
}

inline step_down(r) {
    leads[r] = 0; matched[3 * r] = 0; matched[3 * r + 1] = 0; matched[3 * r + 2] = 0
}

inline append(r, new) {
    written[r] = new;
    if
    :: is_deferrable(written[r], length(written[r])) && !rejoining[r]
    :: else -> synced[r] = written[r]
    fi
}

#define with_entry(r) (written[r] | (term[r] << (2 * length(written[r]))))
#define votes(r) (!rejoining[r] || BUG_VOTES_WHILE_REJOINING)

/* What replica r does with its peer p. The replicas are alike, so the first election is always the same. */
#define PAIR(r, p) \
    :: d_step { \
        terms < TERMS && (terms > 0 || r == 0 && p == 1) && length(written[r]) < ENTRIES && votes(r) && votes(p) \
            && rank(written[r]) >= rank(written[p]) -> elect(r, p) } \
    :: d_step { leads[r] && term[p] <= term[r] && written[p] != written[r] -> replicate(r, p) } \
    :: d_step { \
        leads[r] && term_at(written[r], matched[3 * r + p]) == term[r] \
            && matched[3 * r + p] > 0 && !contains(committed, prefix(written[r], matched[3 * r + p])) -> commit(r, p) } \
    :: d_step { leads[r] && term[p] <= term[r] -> heartbeat(r, p) } \
    :: d_step { \
        leads[r] && term[p] == term[r] && rejoining[p] && target[p] == 0 -> target[p] = length(written[r]) }

inline elect(r, p) {
    terms++;
    adopt_term(r, terms);
    adopt_term(p, terms);
    assert(contains(written[r], committed));
    leads[r] = 1;
    append(r, with_entry(r))
}

/* The follower gets the first entry in which its log differs, and acknowledges it. */
inline replicate(r, p) {
    adopt_term(p, term[r]);
    at = 1;
    do
    :: prefix(written[p], at) == prefix(written[r], at) -> at++
    :: else -> break
    od;
    if
    :: at <= length(written[r]) ->
        append(p, prefix(written[r], at));
        matched[3 * r + p] = (at > matched[3 * r + p] -> at : matched[3 * r + p])
    :: else
    fi
}

inline commit(r, p) {
    assert(contains(written[r], committed));
    committed = prefix(written[r], matched[3 * r + p]);
    at = length(committed);
    do
    :: term_at(committed, at) == term_at(committed, at - 1) -> at--
    :: else -> break
    od;
    durable = prefix(committed, at)
}

inline heartbeat(r, p) {
    adopt_term(p, term[r]);
    at = (matched[3 * r + p] < length(committed) -> matched[3 * r + p] : length(committed));
    assert(rejoining[p] && !BUG_TRUSTS_HEARTBEATS || prefix(written[p], at) == prefix(written[r], at))
}

/* The data store may have applied entries that the log loses. The log is then reset to them. */
inline lose_power(r, applied) {
    failures++;
    if
    :: contains(synced[r], applied)
    :: else -> synced[r] = applied
    fi;
    written[r] = synced[r];
    rejoining[r] = 1;
    target[r] = (BUG_NO_NONCE -> target[r] : 0);
    step_down(r)
}

#define has_caught_up(r) \
    (term_at(written[r], length(written[r])) == term[r] && length(written[r]) >= target[r])

/* With BUG_NO_NONCE the answer stays in the network, and arrives again after the next power failure. */
#define REPLICA(r) \
    :: d_step { leads[r] && length(written[r]) < ENTRIES -> append(r, with_entry(r)) } \
    :: d_step { synced[r] != written[r] -> synced[r] = written[r] } \
    :: d_step { failures < FAILURES -> lose_power(r, 0) } \
    :: d_step { failures < FAILURES && contains(written[r], committed) -> lose_power(r, committed) } \
    :: d_step { \
        rejoining[r] && target[r] > 0 && (has_caught_up(r) || BUG_REJOINS_AT_THE_ANSWER) -> \
        rejoining[r] = 0; target[r] = (BUG_NO_NONCE -> target[r] : 0) }

init {
    atomic {
        plant(BUG_VOTES_WHILE_REJOINING); plant(BUG_NO_NONCE); plant(BUG_REJOINS_AT_THE_ANSWER);
        plant(BUG_DEFERS_EVERYTHING); plant(BUG_TRUSTS_HEARTBEATS)
    }
    do
    REPLICA(0) REPLICA(1) REPLICA(2)
    PAIR(0, 1) PAIR(0, 2) PAIR(1, 0) PAIR(1, 2) PAIR(2, 0) PAIR(2, 1)
    :: d_step {
        newest = newer(written[0], written[1]);
        newest = newer(newest, written[2]);
        assert(contains(newest, durable));
        assert(rejoining[0] + rejoining[1] + rejoining[2] > 1 || contains(newest, committed))
    }
    od
}
