"""Compiles Rust against the libraries that cargo has built for the workspace.

Cargo would compile all of them again for a program outside the workspace, or for the client of another tree.
"""

import os
import re
from pathlib import Path

from database import CLIENTS, run
from documents import REPOSITORY
from launcher import program

# By the names of their crates.
Libraries = dict[str, Path]
# The client and our crates that it needs, each after its dependencies.
FOLDERS = ("common/types", "common/host", "proto", "common/grpc", "client/rust")
# A released client has other versions of its dependencies, so it comes from the build of its release.
RELEASED_BUILD = os.environ.get("RANGEDB_TEST_CLIENT_BUILD")
# Cargo gives each library a folder of its own.
BUILD, PLACES = (Path(RELEASED_BUILD), "**") if RELEASED_BUILD else (program("build"), "*/*/out")
BUILT: list[Path] = list(BUILD.glob(f"{PLACES}/lib*.rlib"))
FOLDERS_OF_CARGO = {it.parent for kind in ("rlib", "so") for it in BUILD.glob(f"{PLACES}/lib*.{kind}")}


def built_with(crate: str) -> Libraries:
    """The newest build of a crate, and the builds of its dependencies, whose hashes are in its metadata."""
    newest = max((it for it in BUILT if it.name.startswith(f"lib{crate}-")), key=lambda it: it.stat().st_mtime)
    metadata = newest.with_suffix(".rmeta").read_bytes()
    used = [it for it in BUILT if it.stem.rpartition("-")[2].encode() in metadata]
    return {it.stem.removeprefix("lib").rpartition("-")[0]: it for it in [*used, newest]}


def rustc(root: Path, out: Path, libraries: Libraries, *flags: str, **variables: str) -> Path:
    externs = [f"--extern={name}={path}" for name, path in libraries.items()]
    common = ("--edition=2024", "--cap-lints=allow", *(f"-Ldependency={it}" for it in [*FOLDERS_OF_CARGO, out.parent]))
    # The repository chooses the toolchain, unless RUSTUP_TOOLCHAIN does.
    run("rustc", *common, *externs, *flags, "-o", out, root, cwd=REPOSITORY, **variables)
    return out


def client_libraries(out: Path) -> Libraries:
    """The client of `CLIENTS` with its dependencies. Crates from the first that differs are compiled into `out`."""
    libraries, differs = built_with("rangedb_client"), False
    for folder in () if RELEASED_BUILD else FOLDERS:
        differs = differs or files(CLIENTS / folder) != files(REPOSITORY / folder)
        if differs:
            [name] = re.findall(r'^\[package\]\nname = "(.*)"', (CLIENTS / folder / "Cargo.toml").read_text())
            name = name.replace("-", "_")
            del libraries[name]
            libraries[name] = compile_library(CLIENTS / folder, name, out, libraries)
    return libraries


def files(folder: Path) -> dict[Path, bytes]:
    return {it.relative_to(folder): it.read_bytes() for it in folder.rglob("*") if it.is_file()}


def compile_library(folder: Path, name: str, out: Path, libraries: Libraries) -> Path:
    if (script := folder / "build/main.rs").exists():
        tools = built_with("protox") | built_with("tonic_prost_build")
        run(rustc(script, out / "build", tools), cwd=folder, OUT_DIR=str(out))
    [version] = re.findall(r'^version = "(.*)"', (CLIENTS / "Cargo.toml").read_text(), re.MULTILINE)
    flags = ("--crate-type=rlib", f"--crate-name={name}", f"-Cmetadata={out.name}")
    library = out / f"lib{name}.rlib"
    return rustc(folder / "src/lib.rs", library, libraries, *flags, OUT_DIR=str(out), CARGO_PKG_VERSION=version)
