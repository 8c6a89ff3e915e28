//! The parameters and headers of requests, as `openapi.json` describes them. Handlers name those that they read.

use rangedb_auth::NAME_BYTES_MAX;
use rangedb_json::schema::BOUND_BYTES_MAX;
use rangedb_types::limits::{DELIMITER_BYTES_MAX, KEY_BYTES_MAX};
use utoipa::IntoParams;
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::{ObjectBuilder, Required, Type};

/// One to three parts with a unit, as in `1h30m`, which together stay below the limit of ten years.
const TTL_PATTERN: &str = "^(none|([1-9][0-9]{0,10}ms|[1-9][0-9]{0,7}s|[1-9][0-9]{0,5}m|[1-9][0-9]{0,3}h|[1-9][0-9]{0,2}d){1,3})$";
const PUT_TTL_PATTERN: &str = "^(none|never|([1-9][0-9]{0,10}ms|[1-9][0-9]{0,7}s|[1-9][0-9]{0,5}m|[1-9][0-9]{0,3}h|[1-9][0-9]{0,2}d){1,3})$";
const KINDS_PATTERN: &str =
    "^(put|delete|expire|delete_range)(,(put|delete|expire|delete_range))*$";

#[derive(Clone, Copy)]
enum ParameterLocation {
    Path,
    Query,
    RequiredQuery,
    Header,
}

macro_rules! parameters {
    ($($type:ident: $place:ident $name:literal, $schema:expr, $description:literal;)*) => {$(
        #[doc = $description]
        pub enum $type {}

        impl IntoParams for $type {
            fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
                vec![describe(ParameterLocation::$place, $name, $schema, $description)]
            }
        }
    )*};
}

parameters! {
    TimeoutMs: Query "timeout_ms", positive(), "Time limit of the call";
    TimeoutHeader: Header "Timeout-Ms", positive(), "The same as `timeout_ms`";
    Encoding: Query "encoding", text().enum_values(Some(["base64url"])),
        "Keys in the path and the query are base64url. Use it for keys such as `..`, which HTTP clients change";

    Key: Path "key", key(), "The key, percent-encoded: 1 byte to 8 KiB. A slash may stay as it is";
    At: Query "at", version(), "Read this version instead of the latest";
    MaxAgeMs: Query "max_age_ms", positive(),
        "Any replica may answer with a state that is at most this old. Not with `at`";
    Ttl: Query "ttl", matching(PUT_TTL_PATTERN),
        "The key expires after this time, such as `30s` or `1h`. Without it, an earlier time to live is removed. `never` also overrides the default of the key space";
    NewTtl: RequiredQuery "ttl", matching(PUT_TTL_PATTERN),
        "The time from now on, such as `30s` or `1h`; `none`: the default of the key space, if there is one; `never`: no expiry";
    By: Query "by", signed(), "The number to add, which may be negative; 1 by default";
    FirstTtl: Query "ttl", matching(TTL_PATTERN),
        "If the increment creates the key, it expires after this time, such as `30s`. A key that exists keeps its expiry";
    IfMatch: Header "If-Match", matching("^\"[1-9][0-9]{0,18}\"$").min_length(Some(3)),
        "Only if the key has this ETag";
    IfAbsent: Header "If-None-Match", text().enum_values(Some(["*"])),
        "Only if the key does not exist. Not with `If-Match`";
    IfMatchAny: Header "If-Match", matching("^[ -~]*$"), "412 unless the key has one of these ETags";
    IfNoneMatch: Header "If-None-Match", matching("^[ -~]*$"), "304 if the key has one of these ETags";
    IdempotencyKey: Header "Idempotency-Key", matching("^\"?[!#-~][ -~]*$"),
        "A random UUID. The request can be repeated with it while old versions are kept, by default ten minutes, and is applied once. Another write of the key with it gets 422";
    SeenVersion: Header "Seen-Version", matching("^[1-9][0-9]{0,18}$"),
        "With `Idempotency-Key`: a recent version from before the first attempt. A late repetition is then 504, never a new write";

    Prefix: Query "prefix", bound(), "All keys with this prefix. Not with `start` or `end`, except in a list with `delimiter`";
    Start: Query "start", bound(), "The first key";
    End: Query "end", bound(), "The first key that is not included; it is larger than `start`";
    After: Query "after", bound(),
        "Only the keys within the bounds that follow this one in the order of the read. Unlike a cursor, it never expires";
    Delimiter: Query "delimiter", text().max_length(Some(DELIMITER_BYTES_MAX.div_ceil(3) * 4)),
        "Keys that are equal up to this text after the `prefix` become one entry with `is_prefix`. At most 16 bytes, encoded like a key. Not with `count`";
    Limit: Query "limit", positive(),
        "Maximum number of entries: of a page 1,000 by default and at most 10,000, of a stream unlimited by default";
    Reverse: Query "reverse", flag(), "From the end to the start";
    KeysOnly: Query "keys_only", flag(), "Without values";
    Count: Query "count", flag(), "Only the number of keys. Not with `limit` or `cursor`";
    PageCursor: Query "cursor", matching("^[A-Za-z0-9_-]{12,}$"),
        "The cursor of the last page, with the same other parameters";

    WatchedKey: Query "key", key(), "Only this key. Not with `prefix`, `start` or `end`";
    FromVersion: Query "from", version(), "Changes after this version; without it, from now on";
    LastEventId: Header "Last-Event-ID", matching("^[0-9]{0,19}$"),
        "The `id` of the last event that the client has received; replaces `from`";
    ClusterId: Header "Cluster-Id", matching("^[0-9a-f-]{1,64}$"),
        "The header of the answer that began this watch. Another cluster refuses to continue it";
    RequirePlacement: Header "Require-Placement", text().enum_values(Some(["true", "false"])),
        "With `true`, the watch ends with an error when the gateway is cut off from the cluster; go on at another one";
    Previous: Query "previous", flag(), "Also the values that changes replace";
    Kinds: Query "kinds", matching(KINDS_PATTERN), "Only changes of these kinds, separated by commas";

    Name: Path "name", name(), "The user or role";
    Id: Path "id", name(), "The id of the API key";
}

fn describe(
    place: ParameterLocation,
    name: &str,
    schema: ObjectBuilder,
    description: &str,
) -> Parameter {
    let (place, required) = match place {
        ParameterLocation::Path => (ParameterIn::Path, Required::True),
        ParameterLocation::Query => (ParameterIn::Query, Required::False),
        ParameterLocation::RequiredQuery => (ParameterIn::Query, Required::True),
        ParameterLocation::Header => (ParameterIn::Header, Required::False),
    };
    let parameter = ParameterBuilder::new().name(name).parameter_in(place).required(required);
    parameter.description(Some(description)).schema(Some(schema)).build()
}

fn text() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}

fn matching(pattern: &str) -> ObjectBuilder {
    text().pattern(Some(pattern))
}

fn key() -> ObjectBuilder {
    text().min_length(Some(1)).max_length(Some(KEY_BYTES_MAX))
}

fn bound() -> ObjectBuilder {
    text().max_length(Some(BOUND_BYTES_MAX))
}

fn name() -> ObjectBuilder {
    matching("^[A-Za-z0-9._@-]+$").min_length(Some(1)).max_length(Some(NAME_BYTES_MAX))
}

fn version() -> ObjectBuilder {
    matching("^[0-9]{1,19}$")
}

fn positive() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(1)).maximum(Some(u64::MAX))
}

fn signed() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(i64::MIN)).maximum(Some(i64::MAX))
}

fn flag() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Boolean)
}
