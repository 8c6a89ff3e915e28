//! The command line and its shell, without a terminal.

use super::{check_all, start};
use crate::import_export::Shell;
use anyhow::{Result, ensure};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn commands_with_two_readings_are_refused() -> Result<()> {
    let cluster = start().await?;
    let shell = Shell::new(&cluster.endpoints())?;
    check_all([
        ("a lone start", lone_start(&shell).await),
        ("an empty stdin", empty_stdin(&shell).await),
        ("a moment without a unit", moment_without_unit(&shell).await),
        ("two transactions", two_transactions(&shell).await),
        ("lines of the shell", shell_lines(&shell).await),
        ("rules that are not given", kept_rules(&shell).await),
        ("questions", questions(&shell).await),
        ("unset variables", unset_variables(&shell).await),
    ])?;
    cluster.finish(&[]).await
}

async fn prints(shell: &Shell, script: &str, expected: &str) -> Result<()> {
    let output = shell.succeeds(script).await?;
    ensure!(output.stdout == expected, "{script}: {output:?}");
    Ok(())
}

async fn lone_start(shell: &Shell) -> Result<()> {
    shell.succeeds("cli batch put tenants/a/1 1 tenants/b/1 2").await?;
    for script in [
        "cli range tenants/a/",
        "cli range tenants/a/ --count",
        "printf 'BEGIN\\nRANGE tenants/a/\\n' | cli shell",
    ] {
        shell.refuses(script, "has no END").await?;
    }
    prints(
        shell,
        "cli range tenants/b ''; cli range --start tenants/b",
        &"tenants/b/1\t2\n".repeat(2),
    )
    .await
}

async fn empty_stdin(shell: &Shell) -> Result<()> {
    shell.succeeds("cli put piped old").await?;
    for command in [
        "put piped --value-file -",
        "put piped --value-file /dev/stdin",
        "put piped --value-file <(false)",
        "import - --format csv",
        "batch apply -",
        "query --file -",
        "shell",
    ] {
        let output = shell.run(&format!("true | cli {command}")).await?;
        let is_refused = output.code != Some(0) && output.stderr.contains("is empty");
        ensure!(is_refused, "{command}: {output:?}");
    }
    prints(shell, "cli get piped", "old\n").await?;
    prints(shell, "touch empty; cli put piped --value-file empty >&2; cli get piped", "\n").await
}

async fn moment_without_unit(shell: &Shell) -> Result<()> {
    for command in ["get k --at", "range --at", "export --at", "admin holds create --at"] {
        shell.refuses(&format!("cli {command} 3600"), "like 5m").await?;
    }
    Ok(())
}

async fn two_transactions(shell: &Shell) -> Result<()> {
    // All scripts of this test are in one session, like those that one terminal has started.
    let txn = |script: &str| format!("export XDG_STATE_HOME=$PWD; {script}");
    shell.succeeds(&txn("cli txn begin >first; cli txn put bank/debit 1")).await?;
    shell.succeeds(&txn("cli txn begin >second")).await?;
    for step in ["put bank/credit 1", "commit", "rollback"] {
        shell.refuses(&txn(&format!("cli txn {step}")), "both open").await?;
    }
    let rest = "cli txn rollback --id $(<second); cli txn put bank/credit 1; cli txn commit";
    shell.succeeds(&txn(rest)).await?;
    prints(shell, "cli range --prefix bank/ --keys-only", "bank/credit\nbank/debit\n").await
}

async fn shell_lines(shell: &Shell) -> Result<()> {
    for (line, cause) in [
        ("DELETE lines/a;", r#": "lines/a;""#),
        ("PUT lines/a b c;", r#": "b c;""#),
        ("PUT lines/a 1; PUT lines/b 2", "`1; PUT lines/b 2`"),
        ("INCR lines/a;", "`lines/a;`"),
        ("RANGE --prefix=x;", "`--prefix=x;`"),
        ("BATCH PUT lines/a 1; DELETE g", "`1;`"),
        ("PUT lines/a {\"a\": 1};", r#": "{\"a\": 1};""#),
        ("SELECT count(*) FROM $1 --param x;", "`x;`"),
        (r#"GET "a b";"#, "semicolon"),
        ("PUT lines/a v --ttl 5s;", "semicolon"),
        ("BEGIN a;", "semicolon"),
        ("PUT lines/a v --tll 5s", "`--tll`"),
        ("SELECT count(*) FROM 'lines/' --att 5m", "`--att`"),
        ("BATCH PUT lines/a hello big world", "`big`"),
    ] {
        shell.write("script", line)?;
        shell.refuses("cli shell script", cause).await?;
    }
    let clear = [
        "PUT lines/c color: red; margin: 0",
        r#"PUT "lines/d;" "1;""#,
        "PUT lines/e -- ls --all",
        "rangedb-cli batch put lines/f 1 lines/g 2",
        "SELECT count(*) FROM 'lines/';",
    ];
    shell.write("script", clear.join("\n"))?;
    let stored =
        "lines/c\tcolor: red; margin: 0\nlines/d;\t1;\nlines/e\tls --all\nlines/f\t1\nlines/g\t2\n";
    prints(shell, "cli shell script >&2; cli range --prefix lines/", stored).await
}

async fn kept_rules(shell: &Shell) -> Result<()> {
    for (flags, expected) in [
        ("--bytes-max 1MiB --evict lru --ttl-default 1h", json!([1 << 20, "lru", 3_600_000])),
        ("--bytes-max 2MiB", json!([2 << 20, "lru", 3_600_000])),
        ("--ttl-default none", json!([2 << 20, "lru", 0])),
        ("--bytes-max none --evict none --ttl-default 1s", json!([0, "none", 1_000])),
    ] {
        let set = format!("cli admin keyspaces set pages/ {flags} --output json");
        let set: Value = serde_json::from_str(&shell.succeeds(&set).await?.stdout)?;
        let rules = json!([set["bytes_max"], set["eviction"], set["ttl_default_ms"]]);
        ensure!(rules == expected, "{flags}: {set}");
    }
    Ok(())
}

async fn questions(shell: &Shell) -> Result<()> {
    let before = "cli put asked/a 1 >before; cli put asked/b 2";
    shell.succeeds(&format!("{before}; cli admin indexes create i --prefix i/ --field f")).await?;
    for command in [
        "cli admin keyspaces set asked/ --bytes-max 1MiB --evict lru",
        "cli admin rewind asked/ --to $(<before)",
        "cli admin reclaim asked/",
        "cli admin indexes drop i",
        "cli admin replication promote link",
        "cli delete --start asked/",
        "cli delete --all",
        "echo 'ADMIN RECLAIM asked/' | cli shell",
    ] {
        shell.refuses(command, "--yes").await?;
    }
    prints(shell, "cli range --prefix asked/ --count", "2\n").await?;
    let rewind = "cli admin rewind asked/ --to $(<before) --yes >&2; cli range --prefix asked/";
    prints(shell, rewind, "asked/a\t1\n").await?;
    prints(shell, "cli delete --prefix asked/ >&2; cli range --prefix asked/", "").await
}

async fn unset_variables(shell: &Shell) -> Result<()> {
    shell.succeeds("cli delete --prefix pages/; cli batch put zz/a 1 zz/b 2").await?;
    for command in [
        r#"delete --range "$unset" "$unset" --yes"#,
        r#"delete --range a "$unset" --yes"#,
        r#"delete --range "$unset" zzz --yes"#,
        r#"delete --start "$unset" --yes"#,
        r#"admin rewind "$unset" --to now --yes"#,
        r#"admin reclaim "$unset" --yes"#,
        r#"admin replication allow link --prefix "$unset""#,
        "auth role create role --grant write:$unset",
    ] {
        shell.refuses(&format!("cli {command}"), "-all").await?;
    }
    prints(shell, "cli delete --start zz/b --yes >&2; cli range --prefix zz/", "zz/a\t1\n").await?;
    let all = "cli admin rewind --all --to now --yes; cli delete --all --yes; cli admin reclaim --all --yes
               cli admin replication allow link --all";
    shell.succeeds(all).await?;
    prints(shell, "cli range", "").await
}
