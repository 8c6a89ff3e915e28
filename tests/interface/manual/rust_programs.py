"""Builds all Rust programs of the manual as one, which saves links. The name by which it is started selects one."""

from pathlib import Path

import crates
import guide
from documents import MANUAL, blocks, read

# The guide's examples name the default address.
GUIDE = """
#[tokio::main]
pub async fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let address = std::env::args().nth(1).unwrap();
    EXAMPLES
    Ok(())
}
"""
FIXTURE = """
#[tokio::main]
pub async fn main() {
    for database in [Database::start("rangedb-cli").unwrap(), Database::start("rangedb-cli").unwrap()] {
        let client = rangedb_client::Client::connect([database.address.as_str()]).await.unwrap();
        println!("{}", client.get("stock").await.unwrap().is_some());
        client.put("stock", "3").await.unwrap();
    }
}
"""
MAIN = """
fn main() -> std::process::ExitCode {
    match std::env::args().next().unwrap().rsplit('/').next().unwrap() {
        ARMS
        name => panic!("there is no program {name}"),
    }
}
"""
IN_TRANSACTION = "db.transact(TransactionOptions::default(), |txn| async move {{\n{}Ok::<_, Error>(()) }}).await?;"


def sources() -> dict[str, str]:
    first, *later = guide.examples("rust")
    scoped = [(IN_TRANSACTION if guide.needs_transaction(it) else "{{\n{}}}").format(it) for it in later]
    [fixture] = blocks(read("docs/develop/testing.md"), "rust")
    examples = sorted((MANUAL / "client/rust/examples").glob("*.rs"))
    return {
        "guide": GUIDE.replace("EXAMPLES", "\n".join([first, *scoped]).replace('"127.0.0.1:8081"', "address.as_str()")),
        "fixture": fixture + FIXTURE,
        **{it.stem: it.read_text().replace("\nasync fn main(", "\npub async fn main(") for it in examples},
    }


def build(folder: Path) -> None:
    programs = sources()
    for name, source in programs.items():
        (folder / f"{name}.rs").write_text(source)
        (folder / name).symlink_to("all")
    modules = "".join(f"mod {name};\n" for name in programs)
    arms = "".join(f'"{name}" => std::process::Termination::report({name}::main()),\n' for name in programs)
    (folder / "main.rs").write_text(modules + MAIN.replace("ARMS", arms))
    crates.rustc(folder / "main.rs", folder / "all", crates.client_libraries(folder))
