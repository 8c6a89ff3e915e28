"""Random queries, each as RangeDB and as SQLite write it.

The two texts differ only where docs/develop/queries.md states another rule than SQLite has: a field of mixed types is
compared or summed only after a test of its type, and rows that `ORDER BY` leaves equal are in the order of their keys.
The table of SQLite has for the field number N the columns `fN`, `fN_number` and `fN_text`.
"""

from dataclasses import dataclass, field

COMPARISONS = ["=", "=", "=", "!=", "<>", "<", "<=", ">", ">="]
# Above this the sums of SQLite overflow, or its averages are rounded at each step.
SUMMED_MAX = 2**32


@dataclass
class Field:
    path: str
    column: str
    # Those of some rows, without nulls.
    values: list
    is_mixed: bool = False

    def column_for(self, value):
        """The column that has only the values of this type."""
        if self.path == "_key" or isinstance(value, bool):
            return self.column
        return f"{self.column}_{type_of(value)}"

    @property
    def is_summable(self):
        numbers = [value for value in self.values if type(value) in (int, float)]
        return bool(numbers) and all(abs(number) < SUMMED_MAX for number in numbers)


@dataclass
class Query:
    ours: str = ""
    theirs: str = ""
    parameters: list = field(default_factory=list)


def type_of(value: object) -> str:
    return "text" if isinstance(value, str) else "number"


def literal(value):
    if isinstance(value, str):
        return "'" + value.replace("'", "''") + "'"
    return "NULL" if value is None else str(value).upper()


class Generator:
    def __init__(self, random, fields, groupable, prefixes, tests_types=True):
        """`fields` begin with `_key`. `groupable` are those with at most 10,000 values.

        Without `tests_types`, queries fail on mixed types, except at feature level 5.
        """
        self.tests_types = tests_types
        self.random, self.fields, self.groupable, self.prefixes = random, fields, groupable, prefixes
        self.parameters = []

    def query(self):
        random, self.parameters = self.random, []
        prefix = random.choice(self.prefixes)
        source = random.choice([lambda: f'"{prefix}"', lambda: self.constant(prefix)])()
        ours, theirs = self.condition(depth=0) if random.random() < 0.93 else ("", "TRUE")
        ours = f"FROM {source}" + (f" WHERE {ours}" if ours else "")
        theirs = f"FROM rows WHERE key >= {literal(prefix)} AND key < {literal(prefix + chr(0x10FFFF))} AND ({theirs})"
        ours, theirs = random.choice([self.rows, self.rows, self.totals, self.groups])(ours, theirs)
        return Query(ours, theirs, self.parameters)

    def rows(self, ours, theirs):
        random = self.random
        chosen = [self.fields[0], *random.sample(self.fields[1:], random.randint(0, 3))]
        order = [(it.path, it.column) for it in random.sample(self.fields, random.choice([0, 0, 1, 1, 2]))]
        limit = random.choice([0, 1, 7, 100, 10_000] + ([] if order else [None] * 5))
        return self.select([(it.path, it.column) for it in chosen], ours, theirs, order, ["key"], limit)

    def totals(self, ours, theirs):
        return self.select(self.aggregates(), ours, theirs, [], [], None)

    def groups(self, ours, theirs):
        random = self.random
        keys = [(it.path, it.column) for it in random.sample(self.groupable, random.choice([1, 1, 2]))]
        paths, columns = zip(*keys)
        items = keys + self.aggregates()
        order = random.sample([it for it in items if not it[0].startswith("avg")], random.randint(0, 1))
        ours, theirs = f"{ours} GROUP BY {', '.join(paths)}", f"{theirs} GROUP BY {', '.join(columns)}"
        return self.select(items, ours, theirs, order, list(columns), random.choice([None, None, None, 0, 1, 10]))

    def select(self, items, ours, theirs, order, ties, limit):
        ours = f"SELECT {', '.join(it[0] for it in items)} {ours}"
        theirs = f"SELECT {', '.join(it[1] for it in items)} {theirs}"
        directions = [self.random.choice(["", " ASC", " DESC"]) for _ in order]
        if order:
            ours += " ORDER BY " + ", ".join(it[0] + direction for it, direction in zip(order, directions))
        if terms := [it[1] + direction for it, direction in zip(order, directions)] + ties:
            theirs += " ORDER BY " + ", ".join(terms)
        if limit is None:
            return ours, theirs
        return f"{ours} LIMIT {self.constant(limit)}", f"{theirs} LIMIT {limit}"

    def aggregates(self):
        items = [("count(*)", "count(*)")] * self.random.randint(0, 1)
        for _ in range(self.random.randint(1, 3)):
            name = self.random.choice(["count", "min", "max", "sum", "avg"])
            is_sum = name in ("sum", "avg")
            chosen = self.random.choice([it for it in self.fields if it.is_summable or not is_sum])
            operands = self.numbers_of(chosen) if is_sum else (chosen.path, chosen.column)
            items.append(tuple(f"{name}({it})" for it in operands))
        return items

    def numbers_of(self, field: Field) -> tuple[str, str]:
        """The field, with NULL for all but numbers."""
        form = "CASE WHEN typeof({0}) = 'number' THEN {0} END" if self.tests_types else "({0} + 0)"
        return form.format(field.path) if field.is_mixed else field.path, field.column_for(0)

    def condition(self, depth):
        random = self.random
        if depth == 3 or random.random() < 0.45 + 0.15 * depth:
            return self.predicate(random.choice(self.fields))
        if random.random() < 0.15:
            return tuple(f"NOT ({text})" for text in self.condition(depth + 1))
        operator = random.choice([" AND ", " AND ", " OR "])
        parts = [self.condition(depth + 1) for _ in range(random.randint(2, 3))]
        # Without parentheses both parsers must agree on the precedence.
        form = random.choice(["({})", "({})", "{}"])
        return tuple(form.format(operator.join(texts)) for texts in zip(*parts))

    def predicate(self, field):
        value = self.value(field)
        ours, theirs = self.comparison(field, value)
        if not (field.is_mixed and self.tests_types):
            return ours, theirs
        form = self.random.choice(["({} AND {})", "({1} AND {0})"])
        test = f"typeof({field.path}) = '{type_of(value)}'"
        return form.format(ours, test), form.format(theirs, f"{field.column_for(value)} NOT NULL")

    def comparison(self, field: Field, value: object) -> tuple[str, str]:
        random = self.random
        path, column, negation = field.path, field.column_for(value), random.choice(["", "", "", "NOT "])
        alike = [it for it in (self.value(field) for _ in range(3)) if field.column_for(it) == column]
        kind = random.choice(["compare"] * 4 + ["in", "between", "null", "fields", "like", "function"])
        if kind == "null":
            return f"{path} IS {negation}NULL", f"{field.column} IS {negation}NULL"
        if kind == "between" and alike:
            low, high = sorted([value, alike[0]], reverse=random.random() < 0.1)
            ours = f"{path} {negation}BETWEEN {self.constant(low)} AND {self.constant(high)}"
            return ours, f"{column} {negation}BETWEEN {literal(low)} AND {literal(high)}"
        if kind == "in":
            values = [value, *alike, *[None] * (random.random() < 0.2)]
            ours = self.parameter(values) if random.random() < 0.3 else ", ".join(map(self.constant, values))
            return f"{path} {negation}IN ({ours})", f"{column} {negation}IN ({', '.join(map(literal, values))})"
        if kind in ("like", "function") and isinstance(value, str):
            return self.match(path, column, value, negation) if kind == "like" else self.function(path, column, value)
        operator = random.choice(COMPARISONS)
        if kind == "fields" and (pair := self.fields_compared(field, operator)):
            return pair
        value = None if random.random() < 0.02 else value
        if random.random() < 0.15:
            return f"{self.constant(value)} {operator} {path}", f"{literal(value)} {operator} {column}"
        return f"{path} {operator} {self.constant(value)}", f"{column} {operator} {literal(value)}"

    def fields_compared(self, one, operator):
        other = self.random.choice(self.fields[1:])
        if one.path == "_key" or any(isinstance(it.values[0], bool) for it in (one, other)):
            return None
        is_alike = not (one.is_mixed or other.is_mixed) and type_of(one.values[0]) == type_of(other.values[0])
        if self.tests_types and not is_alike:
            return None
        typed = ", ".join(f"{one.column_for(it)} {operator} {other.column_for(it)}" for it in (0, ""))
        return f"{one.path} {operator} {other.path}", f"coalesce({typed})"

    def match(self, path, column, value, negation):
        random, at = self.random, self.random.randint(0, len(value))
        start, end = value[:at], value[at : at + 30]
        pattern = random.choice([f"{start[:40]}%", f"%{end}", f"%{end[:3]}%", f"{start[:2]}%{end[-2:]}"])
        pattern = random.choice([pattern, pattern, f"{start[:12]}_{end[1:4]}%"])
        escape = " ESCAPE '!'" if "_" in pattern and "!" not in pattern and random.random() < 0.3 else ""
        pattern = pattern.replace("_", "!_") if escape else pattern
        ours = f"{path} {negation}LIKE {self.constant(pattern)}{escape}"
        return ours, f"{column} {negation}LIKE {literal(pattern)}{escape}"

    def function(self, path, column, value):
        at = self.random.randint(0, len(value))
        if self.random.random() < 0.5:
            return f"starts_with({path}, {self.constant(value[:at])})", f"instr({column}, {literal(value[:at])}) = 1"
        part = value[at : at + 4]
        return f"contains({path}, {self.constant(part)})", f"instr({column}, {literal(part)}) > 0"

    def value(self, field):
        """Mostly one that a row has, otherwise one beside it."""
        value = self.random.choice(field.values)
        if isinstance(value, bool) or self.random.random() < 0.75:
            return value
        if isinstance(value, str):
            return self.random.choice([value[:-1], value + "a", value[:1]])
        return value + self.random.choice([1, -1, 0.5] if abs(value) < SUMMED_MAX else [1, -1])

    def constant(self, value):
        return self.parameter(value) if self.random.random() < 0.5 else literal(value)

    def parameter(self, value):
        self.parameters.append(value)
        return f"${len(self.parameters)}"
