"""Prints the public items of the package in a folder, one a line. It parses the source, so it needs no dependency."""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

HANDLE_CONSTRUCTOR = r"\.(Async)?(Transaction|Watch|Entries|Lock|Election|Leaders)\.__init__$"


def is_public(name: str) -> bool:
    return not name.startswith("_") or name.endswith("__")


def function_items(path: str, function: ast.FunctionDef) -> Iterator[str]:
    """A call may pass an argument by position or by name, or leave it out, so each of these is an item."""
    if any(ast.unparse(decorator) == "property" for decorator in function.decorator_list):
        yield path
        return
    yield f"{path}()"
    arguments = function.args
    positional = [it.arg for it in arguments.posonlyargs + arguments.args if it.arg not in ("self", "cls")]
    named = [it.arg for it in arguments.args + arguments.kwonlyargs if it.arg not in ("self", "cls")]
    optional = positional[len(positional) - len(arguments.defaults) :]
    optional += [it.arg for it, default in zip(arguments.kwonlyargs, arguments.kw_defaults) if default]
    yield from (f"{path}({name}) at position {index}" for index, name in enumerate(positional, 1))
    yield from (f"{path}({name}) by name" for name in named)
    yield from (f"{path}({name}) is optional" for name in optional)
    if arguments.vararg:
        yield f"{path}(*)"
    if arguments.kwarg:
        yield f"{path}(**)"


def class_items(path: str, definition: ast.ClassDef) -> Iterator[str]:
    yield from (f"{path} extends {ast.unparse(base)}" for base in definition.bases)
    fields = [it for it in definition.body if isinstance(it, ast.AnnAssign)]
    if any(ast.unparse(base) == "NamedTuple" for base in definition.bases):
        yield from (f"{path}[{index}] is {ast.unparse(field.target)}" for index, field in enumerate(fields))
    for name, member in definitions(definition.body).items():
        if is_public(name):
            yield from items(f"{path}.{name}", member)
    for node in ast.walk(definition):
        is_stored = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if is_stored and ast.unparse(node.value) == "self" and is_public(node.attr):
            yield f"{path}.{node.attr}"


def items(path: str, definition: ast.stmt) -> Iterator[str]:
    if isinstance(definition, (ast.FunctionDef, ast.AsyncFunctionDef)):
        # Applications get these objects from the client, whose internal objects the constructors take.
        if not re.search(HANDLE_CONSTRUCTOR, path):
            yield from function_items(path, definition)
        return
    yield path
    if isinstance(definition, ast.ClassDef):
        yield from class_items(path, definition)
    elif isinstance(definition.value, ast.Subscript) and ast.unparse(definition.value.value) == "Literal":
        constants = [it for it in ast.walk(definition.value.slice) if isinstance(it, ast.Constant)]
        yield from (f"{path} = {constant.value}" for constant in constants)


def definitions(body: list[ast.stmt]) -> dict[str, ast.stmt]:
    found: dict[str, ast.stmt] = {}
    for node in body:
        if isinstance(node, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)):
            found[node.name] = node
        elif isinstance(node, ast.Assign):
            found.update((ast.unparse(target), node) for target in node.targets)
        elif isinstance(node, ast.AnnAssign):
            found[ast.unparse(node.target)] = node
    return found


def with_private_bases(definition: ast.stmt, module: dict[str, ast.stmt]) -> ast.stmt:
    """Applications see the members and bases of a private base as those of the class."""
    for base in list(getattr(definition, "bases", ())):
        if not is_public(name := ast.unparse(base)):
            definition.bases.remove(base)
            definition.bases += module[name].bases
            definition.body = module[name].body + definition.body
    return definition


def package_items(folder: Path) -> Iterator[str]:
    sources = {path.stem: path.read_text() for path in folder.glob("*.py")}
    modules = {name: ast.parse(source).body for name, source in sources.items()}
    exported = ast.literal_eval(definitions(modules["__init__"])["__all__"].value)
    for node in modules["__init__"]:
        if not isinstance(node, ast.ImportFrom):
            continue
        module = node.module.removeprefix("rangedb.")
        for alias in node.names:
            name = alias.asname or alias.name
            if name in exported:
                defined = definitions(modules[module])
                yield from items(f"rangedb.{name}", with_private_bases(defined[alias.name], defined))
                if is_public(module):
                    yield f"rangedb.{module}.{alias.name}"
    for source in sources.values():
        yield from (f"variable {name}" for name in re.findall(r'"(RANGEDB_[A-Z_]+)"', source))


if __name__ == "__main__":
    print("\n".join(sorted(set(package_items(Path(sys.argv[1]))))))
