use super::*;
use crate::shell::words;
use crate::support::exit::Exit;
use crate::support::output::{OutputFormat, escape};

fn arguments(grammar: &Grammar, line: &str) -> String {
    let arguments = Arranged::new(&grammar.root, line, &words::split(line)).arguments();
    arguments.iter().map(|word| escape(word.as_encoded_bytes())).collect::<Vec<_>>().join("|")
}

fn parsed(grammar: &Grammar, line: &str, in_transaction: bool) -> Result<Statement, Failure> {
    grammar.parse(line, &Options::default(), in_transaction).map(Option::unwrap)
}

#[test]
fn the_value_of_put_is_the_rest_of_the_line_before_its_options() {
    let grammar = Grammar::new();
    for (line, expected) in [
        (r#"PUT user:1 {"name":"John","age":30}"#, r#"put|--|user:1|{"name":"John","age":30}"#),
        ("put k two  blanks, it's # all ", "put|--|k|two  blanks, it's # all"),
        ("Put k hello world --TTL 5s --if-absent", "put|--ttl|5s|--if-absent|--|k|hello world"),
        ("put --ttl 5s k v", "put|--ttl|5s|--|k|v"),
        ("put k --ttl=5s v w", "put|--ttl=5s|--|k|v w"),
        ("put k --keep-value --ttl 5s", "put|--keep-value|--ttl|5s|--|k"),
        (r#"put k {"run": "x --ttl 5s"} --ttl 1h"#, r#"put|--ttl|1h|--|k|{"run": "x --ttl 5s"}"#),
        ("put k -- curl --timeout 5 localhost", "put|--|k|curl --timeout 5 localhost"),
        ("put k -- v --ttl 5s", "put|--|k|v --ttl 5s"),
        ("put k 'v --ttl 5s'", "put|--|k|v --ttl 5s"),
        (r#"put "a b" "\x00 ""#, r"put|--|a b|\x00 "),
        (r#"put k "a" and "b""#, r#"put|--|k|"a" and "b""#),
        ("put k 'tis -h", "put|--|k|'tis -h"),
        ("put -5 -5", "put|--|-5|-5"),
        ("put '--ttl' ''", "put|--|--ttl|"),
    ] {
        assert_eq!(arguments(&grammar, line), expected, "{line}");
        assert!(
            matches!(parsed(&grammar, line, false).unwrap().action, Action::Command(_)),
            "{line}"
        );
    }
    parsed(&grammar, "put k a - b --ttl 5s", false).unwrap();
}

#[test]
fn a_query_is_the_rest_of_the_line_before_its_options() {
    let grammar = Grammar::new();
    for (line, expected) in [
        (r#"QUERY select a  FROM "o/" --no-index"#, r#"query|--no-index|--|select a  FROM "o/""#),
        ("query 'SELECT a FROM $1' --param 'a b'", "query|--param|a b|--|SELECT a FROM $1"),
        ("query SELECT 'it''s', a='b c';", "query|--|SELECT 'it''s', a='b c';"),
    ] {
        assert_eq!(arguments(&grammar, line), expected, "{line}");
    }
    for line in [r#"Select * FROM "o/" WHERE a = $1 --param-json -1"#, "EXPLAIN SELECT a FROM 'b'"]
    {
        let statement = parsed(&grammar, line, false).unwrap();
        assert!(
            matches!(statement.action, Action::Command(it) if matches!(*it, Command::Query(_)))
        );
        assert!(parsed(&grammar, line, true).unwrap_err().message.contains("transaction"));
    }
    parsed(&grammar, "SELECT a --the amount\nFROM 'b';", false).unwrap();
    assert!(parsed(&grammar, "query --file -", false).unwrap().reads_stdin);
}

#[test]
fn commands_and_options_have_any_letter_case_and_data_keeps_its_own() {
    let grammar = Grammar::new();
    for (line, expected) in [
        ("ADMIN Nodes LIST --Output JSON", "admin|nodes|list|--output|json"),
        ("--output json GET Key", "--output|json|get|--|Key"),
        ("RANGE A B --LIMIT 5", "range|--limit|5|--|A|B"),
        ("delete --range A B", "delete|--range|A|B"),
        ("get get", "get|--|get"),
        ("Exit", "quit"),
        ("BEGIN Mine --isolation SNAPSHOT", "begin|--isolation|snapshot|--|Mine"),
    ] {
        assert_eq!(arguments(&grammar, line), expected, "{line}");
        parsed(&grammar, line, false).unwrap();
    }
    let stats = parsed(&grammar, "rangedb-cli STATS --output json", false).unwrap();
    assert_eq!(stats.options.output, OutputFormat::Json);
    for line in ["WATCH", "watch --previous", "watch --start a", "help admin nodes", "get --help"] {
        parsed(&grammar, line, false).unwrap();
    }
    for line in ["", " \t", "# PUT k v", "  #x"] {
        assert!(grammar.parse(line, &Options::default(), false).unwrap().is_none(), "{line:?}");
    }
}

#[test]
fn a_batch_has_the_form_of_the_shell_or_of_the_cli() {
    let grammar = Grammar::new();
    for (line, expected) in [
        ("BATCH PUT k1 v1 PUT k2 v2 DELETE k3", "k1=v1 k2=v2 k3"),
        (r#"batch delete a put b {"c": 1} del "put" --ttl 5s"#, r#"a b={"c": 1}/5 put"#),
        ("rangedb-cli batch put a 1 b 2", "a=1 b=2"),
        ("batch delete a b", "a b"),
        ("batch put --base64 /w== YQ==", r"\xff=a"),
    ] {
        let Action::Batch(writes) = parsed(&grammar, line, false).unwrap().action else {
            panic!("{line} is no batch");
        };
        let text = |write: &Write| {
            let value = write.value.as_ref().map(|value| format!("={}", escape(value)));
            let ttl = write.ttl.map(|ttl| format!("/{}", ttl.as_secs()));
            escape(&write.key) + &value.unwrap_or_default() + &ttl.unwrap_or_default()
        };
        assert_eq!(writes.iter().map(text).collect::<Vec<_>>().join(" "), expected);
    }
}

#[test]
fn a_line_with_a_mistake_is_refused_with_its_cause() {
    let grammar = Grammar::new();
    for (line, in_transaction, words) in [
        ("GTE k", false, "`GTE` is not a command"),
        ("dev", false, "only outside the shell"),
        ("GET", false, "<KEY>"),
        ("PUT k", false, "<VALUE>"),
        ("PUT k v --ttl", false, "--ttl"),
        ("PUT k v --ttl soon", false, "soon"),
        ("GET \"k", false, "quote"),
        ("DELETE k --help", false, "nothing was done"),
        ("BATCH PUT k1 PUT k2 v2", false, "operation 1"),
        ("BATCH PUT k1 v1 PUT k2 hello big world", false, "operation 2"),
        ("BATCH PUT k1 v1 DELETE", false, "operation 2"),
        ("BATCH PUT k v DELETE k", false, "twice"),
        ("BATCH PUT k hello big world", false, "`big`"),
        ("put k v --tll 5s", false, "`--tll`"),
        ("SELECT a FROM 'b' --noindex", false, "`--noindex`"),
        ("BENCHMARK 0", false, "'0'"),
        ("PUT k v --if-absent", true, "PUT --if-absent does not run in a transaction"),
        ("DELETE --all", true, "DELETE --all does not run in a transaction"),
        ("import f", true, "IMPORT does not run in a transaction"),
    ] {
        let failure = parsed(&grammar, line, in_transaction).unwrap_err();
        assert!(
            failure.exit == Exit::Usage && failure.message.contains(words),
            "{line}: {failure}"
        );
    }
}

#[test]
fn reads_and_writes_are_steps_inside_a_transaction() {
    let grammar = Grammar::new();
    for line in [
        "PUT k a b --ttl 5s",
        "GET k",
        "DELETE k",
        "DELETE --range a b",
        "DELETE a/ --prefix",
        "RANGE a b --limit 2",
        "RANGE a b --count",
    ] {
        assert!(matches!(parsed(&grammar, line, true).unwrap().action, Action::Step(_)), "{line}");
    }
}

#[test]
fn a_line_with_more_words_than_are_kept_has_the_same_meaning() {
    let grammar = Grammar::new();
    let pairs =
        |keys: std::ops::Range<u32>| keys.map(|key| format!(" k{key} v")).collect::<String>();
    let line = format!("rangedb-cli BATCH PUT{} --ttl 5s{}", pairs(0..6_000), pairs(6_000..7_000));
    let Action::Batch(writes) = parsed(&grammar, &line, false).unwrap().action else {
        panic!("it is no batch");
    };
    assert!(writes.iter().map(|it| escape(&it.key)).eq((0..7_000).map(|key| format!("k{key}"))));
    assert!(writes.iter().all(|write| write.ttl == Some(Duration::from_secs(5))));

    let value = format!("a{0} --ttl 1s{0} z", " [".repeat(20_000));
    let line = format!("PUT k {value} --ttl 5s");
    let arranged = Arranged::new(&grammar.root, &line, &Outline::of(&line).unwrap().words);
    assert!(arranged.arguments() == ["put", "--ttl", "5s", "--", "k", &value]);
}
