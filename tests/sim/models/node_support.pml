/*
 * The support of node B for node A, and the binding of a follower on B to its leader on A (docs/internals/leases.md).
 * `tests/sim/models/run.sh long node_support` checks it with spin. It stands for:
 *
 *   storage-node/replica/src/support.rs
 *   storage-node/replica/src/core/binding.rs
 *
 * range_lease.pml builds the lease of a whole range on these properties:
 *
 * 1. After the follower has voted for a successor, the leader never counts it for its lease.
 * 2. No follower stays bound for ever: if it is bound to an epoch that A's rounds can still extend, its leader is in
 *    office or a release is on its way.
 *
 * Every step may be delayed for any time. Messages overtake each other, those of a broken stream may still arrive, and
 * both nodes restart. One round, one heartbeat and one release are in flight at a time.
 *
 * Epochs and streams are named by their age, so a run has any number of them. What names an epoch older than the last
 * EPOCHS, or travels on a stream before the previous one, is lost. TERMS bounds how often A's replica is elected. Each
 * BUG_ plants a mistake that the check must find.
 */
#include "planted.pml"
#include "lease_times.pml"

/* These break property 1. */
bit BUG_SUPPORT_FROM_THE_ANSWER, BUG_EPOCH_RESUMES, BUG_EPOCH_REPEATS_AFTER_A_RESTART, BUG_END_IS_NOT_ATOMIC;
bit BUG_NEW_STREAM_SHORTENS_THE_PROMISE, BUG_NO_SILENCE_AFTER_A_RESTART, BUG_RELEASE_BEFORE_THE_WITHDRAWAL;
bit BUG_RELEASE_WITHOUT_ITS_TERM, BUG_ANSWER_OF_AN_EARLIER_TERM_COUNTS, BUG_MESSAGE_WITHOUT_AN_EPOCH_UNBINDS;
bit BUG_HIGHER_TERM_UNBINDS;
/* These break property 2. */
bit BUG_NEW_STREAM_KEEPS_THE_EPOCH, BUG_BINDS_AFTER_THE_RELEASE, BUG_SENDS_AFTER_THE_RELEASE;
bit BUG_BINDS_TO_A_LATER_EPOCH, BUG_RELEASES_ONLY_KNOWN_BINDINGS;

#define NONE 0

/* The ages by which epochs and streams are named. */
#define PRESENT 1
#define PREVIOUS 2
#define older(age, oldest) (age == NONE || age == oldest -> NONE : age + 1)

/* The stages of a round and of a heartbeat. */
#define SENT 1
#define ARRIVED 2
#define ANSWERED 3

#define FOLLOWS 0
#define LEADS 1
#define STEPS_DOWN 2

/* Node A. `counted_epoch` is the one that the follower has named in an answer. */
byte term = 1, role = LEADS, counted_epoch, support_epoch, support_left;

/* Node B. `stream` is that of the last frame. `has_epoch` outlasts the promise, until a thread ends the epoch. */
byte stream = PRESENT, promise_left, silence_left;
bit has_epoch;

/* The follower. It is bound to the present epoch if `bound_left` is UNLIMITED, and else to an earlier one. */
byte follower_term, bound_term, bound_left, released_term;
bit has_voted;

/* `round_left` is the support that the round would give, and `extension_left` the promise that B is about to store. */
byte round, round_stream, round_epoch, round_left, extension_left;
byte heartbeat, heartbeat_stream, heartbeat_epoch, heartbeat_term;
byte release_term;
bit release_may_be_lost;

#define has_lease (counted_epoch != NONE && counted_epoch == support_epoch && support_left > 0)
#define is_in_office(t) (term == t && role != FOLLOWS)
#define is_bound_for_ever \
    (bound_left == UNLIMITED && stream == PRESENT && !is_in_office(bound_term) && release_term < bound_term)
/* A thread of B that handles a round holds the lock of the table, which Raft threads do not need for a vote. */
#define can_receive(s) (round != ARRIVED && stream == s)

inline drop_round() {
    round = NONE; round_stream = NONE; round_epoch = NONE; round_left = 0; extension_left = 0
}

inline drop_heartbeat() {
    heartbeat = NONE; heartbeat_stream = NONE; heartbeat_epoch = NONE; heartbeat_term = 0
}

inline drop_release() {
    release_term = 0; release_may_be_lost = 0
}

inline unbind() {
    bound_term = 0; bound_left = 0
}

/* Clears values that have no further effect, which saves states. */
inline normalise() {
    bound_term = (bound_left == 0 -> 0 : bound_term);
    support_left = (support_epoch == NONE -> 0 : support_left);
    support_epoch = (support_left == 0 -> NONE : support_epoch)
}

/* The promise of the epoch runs out by itself. `is_name_used_up` is false only for planted bugs. */
inline end_epoch(is_name_used_up) {
    if
    :: has_epoch && is_name_used_up ->
        counted_epoch = older(counted_epoch, EPOCHS); support_epoch = older(support_epoch, EPOCHS);
        round_epoch = older(round_epoch, EPOCHS);
        heartbeat_epoch = (heartbeat == ARRIVED -> NONE : older(heartbeat_epoch, EPOCHS))
    :: else
    fi;
    bound_left = (bound_left == UNLIMITED -> promise_left : bound_left);
    has_epoch = 0;
    promise_left = 0;
    normalise()
}

inline receive_on_another_stream(s) {
    stream = s;
    promise_left = (BUG_NEW_STREAM_SHORTENS_THE_PROMISE -> 0 : promise_left);
    if
    :: !BUG_NEW_STREAM_KEEPS_THE_EPOCH -> end_epoch(true)
    :: else
    fi
}

inline break_stream() {
    stream = older(stream, PREVIOUS);
    round_stream = older(round_stream, PREVIOUS);
    heartbeat_stream = older(heartbeat_stream, PREVIOUS);
    release_may_be_lost = (release_term > 0);
    if
    :: round == SENT && round_stream == NONE -> drop_round()
    :: else
    fi;
    if
    :: heartbeat == SENT && heartbeat_stream == NONE -> drop_heartbeat()
    :: else
    fi
}

/*
 * The code ignores the round of an earlier process. The model counts it from the answer, and thus shows that the new
 * stream is protection enough.
 */
inline restart_a() {
    break_stream();
    role = FOLLOWS; counted_epoch = NONE; support_epoch = NONE; support_left = 0;
    round_left = (round == NONE -> 0 : UNLIMITED)
}

/* What the old process has sent may still arrive. */
inline restart_b() {
    end_epoch(!BUG_EPOCH_REPEATS_AFTER_A_RESTART);
    unbind(); drop_release();
    stream = NONE; released_term = 0;
    silence_left = (BUG_NO_SILENCE_AFTER_A_RESTART -> 0 : PROMISE);
    if
    :: round != ANSWERED -> drop_round()
    :: else
    fi;
    if
    :: heartbeat != ANSWERED -> drop_heartbeat()
    :: else
    fi
}

/* B reads the clock and checks the promise in one step, and stores the extension in a later one. */
inline check_promise() {
    if
    :: promise_left == 0 -> end_epoch(!BUG_EPOCH_RESUMES)
    :: else
    fi;
    round = ARRIVED; round_stream = NONE; extension_left = PROMISE
}

inline extend_promise() {
    has_epoch = 1; promise_left = extension_left; extension_left = 0;
    round = ANSWERED; round_epoch = PRESENT
}

inline count_support() {
    support_epoch = round_epoch;
    support_left = (BUG_SUPPORT_FROM_THE_ANSWER || round_left == UNLIMITED -> LEASE : round_left);
    drop_round(); normalise()
}

/* A message whose epoch is no longer the present one leaves the binding as it is. */
inline handle_heartbeat() {
    heartbeat_epoch = (BUG_BINDS_TO_A_LATER_EPOCH && has_epoch -> PRESENT : heartbeat_epoch);
    if
    :: heartbeat_term < follower_term || heartbeat_term <= released_term -> drop_heartbeat()
    :: else ->
        follower_term = heartbeat_term;
        if
        :: heartbeat_epoch == PRESENT -> bound_term = heartbeat_term; bound_left = UNLIMITED; heartbeat = ANSWERED
        :: heartbeat_epoch != PRESENT && BUG_MESSAGE_WITHOUT_AN_EPOCH_UNBINDS -> unbind(); drop_heartbeat()
        :: else -> drop_heartbeat()
        fi
    fi
}

inline handle_answer() {
    if
    :: role == LEADS && (heartbeat_term == term || BUG_ANSWER_OF_AN_EARLIER_TERM_COUNTS) ->
        counted_epoch = heartbeat_epoch
    :: else
    fi;
    drop_heartbeat()
}

inline withdraw_lease() {
    role = (BUG_RELEASES_ONLY_KNOWN_BINDINGS && counted_epoch == NONE -> FOLLOWS : STEPS_DOWN);
    counted_epoch = (BUG_RELEASE_BEFORE_THE_WITHDRAWAL -> counted_epoch : NONE)
}

inline handle_release() {
    if
    :: bound_term <= release_term || BUG_RELEASE_WITHOUT_ITS_TERM -> unbind()
    :: else
    fi;
    released_term = (BUG_BINDS_AFTER_THE_RELEASE -> 0 : release_term);
    drop_release()
}

/* The term of a failed campaign reaches the follower, which stays bound. */
inline learn_higher_term() {
    follower_term = term + 1;
    if
    :: BUG_HIGHER_TERM_UNBINDS -> unbind()
    :: else
    fi
}

/* The third replica is the candidate, or votes for the follower. */
inline vote() {
    if
    :: bound_left == UNLIMITED && !BUG_END_IS_NOT_ATOMIC -> end_epoch(!BUG_EPOCH_RESUMES)
    :: else
    fi;
    unbind();
    has_voted = 1; follower_term = term + 1
}

init {
    atomic {
        plant(BUG_NO_MARGIN); plant(BUG_SUPPORT_FROM_THE_ANSWER); plant(BUG_EPOCH_RESUMES);
        plant(BUG_EPOCH_REPEATS_AFTER_A_RESTART); plant(BUG_END_IS_NOT_ATOMIC);
        plant(BUG_NEW_STREAM_SHORTENS_THE_PROMISE); plant(BUG_NO_SILENCE_AFTER_A_RESTART);
        plant(BUG_RELEASE_BEFORE_THE_WITHDRAWAL); plant(BUG_RELEASE_WITHOUT_ITS_TERM);
        plant(BUG_ANSWER_OF_AN_EARLIER_TERM_COUNTS); plant(BUG_MESSAGE_WITHOUT_AN_EPOCH_UNBINDS);
        plant(BUG_NEW_STREAM_KEEPS_THE_EPOCH); plant(BUG_BINDS_AFTER_THE_RELEASE); plant(BUG_SENDS_AFTER_THE_RELEASE);
        plant(BUG_BINDS_TO_A_LATER_EPOCH); plant(BUG_RELEASES_ONLY_KNOWN_BINDINGS); plant(BUG_HIGHER_TERM_UNBINDS)
    }
    do
    :: d_step { has_voted && has_lease -> assert(!has_lease) }
    :: d_step { is_bound_for_ever -> assert(!is_bound_for_ever) }

    :: d_step { round == NONE -> round = SENT; round_stream = PRESENT; round_left = LEASE }
    :: d_step { round == SENT && can_receive(round_stream) -> check_promise() }
    :: d_step { round == ARRIVED -> extend_promise() }
    :: d_step { round == ANSWERED -> count_support() }
    :: d_step { round == SENT || round == ANSWERED -> drop_round() }

    :: d_step {
        heartbeat == NONE && (role != FOLLOWS || BUG_SENDS_AFTER_THE_RELEASE) ->
        heartbeat = SENT; heartbeat_stream = PRESENT; heartbeat_term = term }
    :: d_step {
        heartbeat == SENT && can_receive(heartbeat_stream) ->
        heartbeat = ARRIVED; heartbeat_stream = NONE; heartbeat_epoch = (promise_left > 0 -> PRESENT : NONE) }
    :: d_step { heartbeat == ARRIVED -> handle_heartbeat() }
    :: d_step { heartbeat == ANSWERED -> handle_answer() }
    :: d_step { heartbeat != NONE -> drop_heartbeat() }

    :: d_step { silence_left == 0 && (bound_left == 0 || bound_left == UNLIMITED && promise_left == 0) -> vote() }
    :: d_step { follower_term <= term -> learn_higher_term() }
    /* Another Raft thread finds the promise over, or a recovery begins a new epoch. */
    :: d_step { has_epoch && (promise_left == 0 || round != ARRIVED) -> end_epoch(true) }
    :: d_step {
        count_down(support_left); count_down(promise_left); count_down(silence_left); count_down(bound_left);
        count_down(round_left); count_down(extension_left); normalise() }

    :: d_step { role == LEADS -> withdraw_lease() }
    :: d_step { role == STEPS_DOWN && release_term == 0 -> role = FOLLOWS; release_term = term }
    :: d_step { release_term > 0 -> handle_release() }
    :: d_step { release_may_be_lost -> drop_release() }
    :: d_step { role == FOLLOWS && term < TERMS -> term++; role = LEADS; counted_epoch = NONE; has_voted = 0 }

    :: d_step { round != ARRIVED && stream != PRESENT -> receive_on_another_stream(PRESENT) }
    :: d_step { round != ARRIVED && stream != PREVIOUS -> receive_on_another_stream(PREVIOUS) }
    :: d_step { break_stream() }
    :: d_step { restart_a() }
    :: d_step { restart_b() }
    od
}
