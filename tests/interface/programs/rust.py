"""Type-checks released Rust programs against the libraries that cargo has built, which takes no further build."""

import re
from collections.abc import Iterator
from pathlib import Path

from releases import PREVIOUS, REPOSITORY, Failure, extract, new_folder, run

# A public item as rustfmt writes it: its attributes, kind, name, and body.
ITEM = re.compile(r"^((?:#\[.*\n)*)pub (struct|enum|trait) (\w+)[^;({\n]*\{\n((?:(?: .*)?\n)*)\}", re.M)
VARIANT = re.compile(r"^((?:    #\[[^\]]*\]\n)*)    ([A-Z]\w*)( \{[^}]*\}|\(.*\))?", re.M)


def built_libraries(programs: Path) -> dict[str, Path]:
    """The newest build of the client, and the builds of its dependencies, whose hashes are in its metadata."""
    built = list(programs.glob("deps/librangedb_client-*.rlib"))
    if not built:
        raise Failure(f"{programs}/deps has no build of the Rust client")
    client = max(built, key=lambda it: it.stat().st_mtime)
    metadata, libraries = client.with_suffix(".rmeta").read_bytes(), {"rangedb_client": client}
    for name in re.findall(r"^([\w-]+)\.workspace", (REPOSITORY / "client/rust/Cargo.toml").read_text(), re.M):
        crate = name.replace("-", "_")
        for library in programs.glob(f"deps/lib{crate}-*.rlib"):
            if library.stem.rpartition("-")[2].encode() in metadata:
                libraries[crate] = library
    return libraries


def compile_crate(root: Path, name: str, libraries: dict[str, Path]) -> Path:
    out = new_folder() / f"lib{name}.rmeta"
    flags = ["--edition=2024", "--crate-type=lib", "--emit=metadata", "--cap-lints=allow", f"--crate-name={name}"]
    flags += {f"-Ldependency={it.parent}" for it in libraries.values()}
    flags += [f"--extern={crate}={path}" for crate, path in libraries.items() if crate != name]
    run("rustc", *flags, "-o", out, root)
    return out


def check(release: str, libraries: dict[str, Path]) -> None:
    client = extract(release, "client/rust") / "client/rust"
    lines = [f"mod {it.stem};" for it in client.glob("examples/*.rs")]
    assert lines, f"{release} has no examples"
    # No type can serve two releases that differ in its members, so the previous one counts.
    if release == PREVIOUS:
        lines += ["use rangedb_client::*;", *exhaustive_uses(client / "src")]
    (client / "examples/lib.rs").write_text("\n".join(lines))
    compile_crate(client / "examples/lib.rs", "released", libraries)


def exhaustive_uses(source: Path) -> Iterator[str]:
    """For each exported type, code that names all its members, as far as a program can."""
    exports = " ".join(re.findall(r"^pub use ([^;]*);", (source / "lib.rs").read_text(), re.M))
    for file in sorted(source.rglob("*.rs")):
        code = re.sub(r'^ *//.*\n|"(?:[^"\\\n]|\\[\s\S])*"', "", file.read_text(), flags=re.M)
        for attributes, kind, name, body in ITEM.findall(code):
            if not re.search(rf"\b{name}\b|\b{file.stem}::\*", exports):
                continue
            is_open = "non_exhaustive" in attributes
            if kind == "trait":
                methods = [f"{it} {{ loop {{}} }}" for it in re.findall(r"^    (fn [^;{]*);", body, re.M)]
                yield f"struct Own{name}; impl {name} for Own{name} {{ {' '.join(methods)} }}"
            elif kind == "enum":
                arms = [pattern(f"{name}::{it}", fields, marks) for marks, it, fields in VARIANT.findall(body)]
                yield f"fn use_{name}(it: {name}) {{ match it {{ {' | '.join(arms + ['_'] * is_open)} => () }} }}"
            elif not re.search(r"^    (pub\(.*\) )?\w+:", body, re.M):
                yield f"fn use_{name}({pattern(name, body, attributes)}: {name}) {{}}"


def pattern(path: str, fields: str, attributes: str) -> str:
    if "non_exhaustive" in attributes:
        return f"{path} {{ .. }}"
    if fields.startswith("("):
        return f"{path}({', '.join('_' for _ in re.sub(r'<.*?>', '', fields).split(','))})"
    names = re.findall(r"(\w+): ", fields)
    return f"{path} {{ {', '.join(f'{it}: _' for it in names)} }}" if fields else path
