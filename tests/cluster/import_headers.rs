//! How `import` finds the header of a table whose columns are selected by their numbers. `--dry-run` needs no cluster.

use crate::import_export::Shell;
use anyhow::{Result, ensure};
use rangedb_tests::child::Output;
use serde_json::Value;

const AS_JSON: &str = "--row-as-json --key-column 1";
const PAIRS: &str = "--key-column 1 --value-column 2";
const TABLE: &str = "id,name,age\n1,Ada,36\n2,Grace,85\n";

async fn dry_run(text: &str, flags: &str) -> Result<Output> {
    let shell = Shell::new(&["127.0.0.1:1".to_owned()])?;
    shell.write("a.csv", text)?;
    shell.run(&format!("cli import a.csv --dry-run {flags}")).await
}

#[tokio::test]
async fn what_is_above_the_header_is_skipped_as_with_the_name_of_a_column() -> Result<()> {
    let mut wrong = Vec::new();
    for (numbers, names) in [
        (AS_JSON, "--row-as-json --key-column id"),
        (&format!("{PAIRS} --header yes"), "--key-column id --value-column name"),
    ] {
        let expected = dry_run(TABLE, names).await?.stdout;
        ensure!(expected.lines().count() == 2, "{expected}");
        for above in [
            "",
            "# Exported: 2026-01-31\n# Source: shop\n",
            "# Exported: Jan 31, 2026, noon\n",
            "# a; b\n# c; d\n# e; f\n# g; h\n",
            "Our customers\n",
            "Report 2026,,\n,,\n",
            "Details,,Values\n",
            "Person,Person,Health\n",
            "Exported,today\n\n",
        ] {
            let output = dry_run(&format!("{above}{TABLE}"), numbers).await?;
            // With `--header yes`, a row that can be a header has two readings.
            let may_be_header = ["Details,,Values\n", "Person,Person,Health\n"].contains(&above);
            let is_right = if may_be_header && numbers.contains("--header yes") {
                output.code == Some(2) && output.stderr.contains("--skip-lines 1 if it is a title")
            } else {
                output.code == Some(0) && output.stdout == expected
            };
            if !is_right {
                wrong.push(format!("{above:?} {numbers}: {output:?}"));
            }
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[tokio::test]
async fn a_doubtful_header_is_refused_with_the_flag_that_decides() -> Result<()> {
    let (confirmed, mut wrong) = (format!("{AS_JSON} --header yes"), Vec::new());
    // Without records, the file is refused.
    for (text, flags, records, words) in [
        ("1,Ada\n2,Grace\n", AS_JSON, 0, "`1`, `Ada` looks like a record"),
        ("user/1,Ada\nuser/2,Grace\n", AS_JSON, 0, "looks like a record"),
        ("# Source: shop\n1,36\n2,85\n", AS_JSON, 0, "line 2: the table needs a header"),
        ("Sales,,\n2019,2020,2021\n1,2,3\n4,5,6\n", AS_JSON, 0, "with --skip-lines 1"),
        ("Sales, by year\nland,2020,2021\nDE,83,84\nFR,67,68\n", AS_JSON, 0, "--skip-lines"),
        ("ada,36\ngrace,85\n", AS_JSON, 0, "`ada`, `36` looks like a record"),
        ("ada,London\ngrace,Paris\n", AS_JSON, 0, "--header no"),
        ("Nummer,Kunde\nid,name\n1,Ada\n2,Grace\n", AS_JSON, 0, "--skip-lines 1"),
        ("Nummer,Alter\nid,age\n1,36\n2,85\n", AS_JSON, 0, "--skip-lines 1"),
        ("id,weight\nu1,7\nu2,key\n", &confirmed, 2, "a header,"),
        ("2025,2026\n1,2\n", &confirmed, 1, "a header,"),
        ("# id,name\n1,Ada\n", AS_JSON, 1, "a header,"),
        (",name\n0,Ada\n1,Grace\n", AS_JSON, 2, "a header,"),
        (
            "id,weight\nnumber,kg\n1,7\n2,9\n",
            "--row-as-json --key-column id",
            0,
            "`number`, `kg` may be a part of the header",
        ),
        ("id,name\n1,Ada\n2,Grace\n", PAIRS, 0, "`id`, `name` may be a header"),
        ("# a: b\n# c: d\n1,Ada\n2,Grace\n", PAIRS, 0, "--skip-lines 2"),
    ] {
        let output = dry_run(text, flags).await?;
        let code = if records == 0 { 2 } else { 0 };
        let is_right = output.code == Some(code) && output.stdout.lines().count() == records;
        if !is_right || !output.stderr.contains(words) {
            wrong.push(format!("{text:?} {flags}: {output:?}"));
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[tokio::test]
async fn unusual_names_and_first_records_are_neither_refused_nor_skipped() -> Result<()> {
    let (confirmed, mut wrong) = (format!("{PAIRS} --header yes"), Vec::new());
    for (text, flags, keys) in [
        ("country,2025,2026\nPeru,1,2\nChad,3,4\n", AS_JSON, "Peru Chad"),
        ("col1,col2\nk1,v1\nk2,v2\n", AS_JSON, "k1 k2"),
        ("0,1\n7,Ada\n8,Grace\n", AS_JSON, "7 8"),
        ("host,role\nproxy,edge\nweb1,app\nweb2,db\n", AS_JSON, "proxy web1 web2"),
        ("name,,city\nada,x,London\ngrace,y,Paris\n", AS_JSON, "ada grace"),
        ("Exported,today\n\nkey,city\nada,London\n", AS_JSON, "ada"),
        ("id,name\n\nroot,Ada\n1,Grace\n2,Linus\n", &confirmed, "root 1 2"),
        ("# colour,name\n#fff,white\n#000,black\n", &confirmed, "#fff #000"),
        ("# Fields: id,name\n1,Ada\n2,Grace\n", &confirmed, "1 2"),
        ("#a,1\n#b,2\nc,x;y\n", "", "#a #b c"),
    ] {
        let output = dry_run(text, flags).await?;
        if !output.stdout.lines().filter_map(|line| line.split('\t').next()).eq(keys.split(' ')) {
            wrong.push(format!("{text:?} {flags}: {output:?}"));
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[tokio::test]
async fn one_column_with_separators_in_its_values_loses_no_row() -> Result<()> {
    for text in [
        "name\nDrama\nComedy|Romance\nAction|Crime\n",
        "name\nDrama\n\nComedy|Romance\nAction|Crime\n",
        "name\nDrama\nWar\nAction|Crime\n",
        "name\nComedy;Romance\nAction;Crime\nDrama\n",
        "price\n3\n1,5\n2,5\n",
    ] {
        for flags in ["--key-row-number", "--key-row-number --header yes"] {
            let refused = dry_run(text, flags).await?;
            ensure!(
                refused.code == Some(2) && refused.stderr.contains("--separator"),
                "{refused:?}"
            );
            let read = dry_run(text, &format!("{flags} --separator tab")).await?;
            ensure!(read.code == Some(0) && read.stdout.lines().count() == 3, "{read:?}");
        }
    }
    for (text, flags) in [
        ("Staff\nname,town\nAda,London\n", "--skip-lines 1"),
        ("Staff\nname,town\nAda,London\n", "--separator comma"),
        ("Staff\n\nname,town\nAda,London\n", ""),
        ("Staff\nname|age\nAda|36\n", ""),
    ] {
        let read = dry_run(text, &format!("--key-row-number {flags}")).await?;
        ensure!(read.stdout.contains(r#"{"name":"Ada","#), "{read:?}");
    }
    for flags in ["--key-column 2 --row-as-json", "--key-column 1 --value-column 2 --header yes"] {
        let read = dry_run("Staff\nname,town\nAda,London\nGrace,York\n", flags).await?;
        ensure!(read.code == Some(0) && read.stdout.lines().count() == 2, "{read:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_title_above_a_table_of_text_is_skipped() -> Result<()> {
    let table = "name,town\nAda,London\nGrace,York\n";
    for text in [
        format!("Staff\n{table}"),
        format!("Staff\n{}", table.replace(',', "|")),
        format!("Staff\n-----\nAs of last May\n{table}"),
    ] {
        for flags in [AS_JSON, "--key-column 1 --header yes", "--key-row-number --header yes"] {
            let read = dry_run(&text, flags).await?;
            ensure!(read.code == Some(0) && read.stdout.lines().count() == 2, "{read:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_dry_run_shows_whole_keys_and_values() -> Result<()> {
    let (key, value) = ("k".repeat(100), "v".repeat(10_000));
    let text = format!("key,value\n{key},{value}\n");
    ensure!(dry_run(&text, "").await?.stdout == format!("{key}\t{value}\n"));
    let json: Value = serde_json::from_str(&dry_run(&text, "--output json").await?.stdout)?;
    ensure!(json["first"][0]["key"] == key && json["first"][0]["value"] == value, "{json}");
    Ok(())
}
