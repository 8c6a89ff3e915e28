"""Random queries with expressions, aliases, `DISTINCT`, `HAVING`, `OFFSET` and `NULLS`.

Each part is a pair of texts, for RangeDB and for SQLite. They differ as in `random_queries`, and where SQLite tells
whole doubles from integers, in `/` and in text. SQLite has neither `ILIKE` nor arrays, which it gets as `lower` and
`json_each`. `compare` gives it `TRY_CAST`, the case of Unicode, and PostgreSQL's `split_part` and `date_trunc`.
"""

from random_queries import COMPARISONS, Generator, Query, literal

# A regular expression for each form that a run must cover.
FORMS = [
    *(rf" \{operator} " for operator in "+-*/%"),
    *(rf"\b{name}\(" for name in ["coalesce", "round", "abs", "lower", "upper", "length", "substr", "ANY"]),
    *[r"\bnullif\(", r"\bifnull\(", r"\bsplit_part\(", r"\bdate_trunc\("],
    *(f"AS {name}" for name in ["INTEGER", "REAL", "NUMERIC", "TEXT"]),
    *["CASE WHEN", "CASE (?!WHEN)", "ILIKE", "IN tags", r"\) c\d", "SELECT DISTINCT", r"count\(DISTINCT", "HAVING"],
    *["OFFSET", "NULLS FIRST", "NULLS LAST", "ORDER BY (?!.*LIMIT)"],
]
WITHOUT_POINT = "CASE WHEN {0} = CAST({0} AS INTEGER) THEN CAST({0} AS INTEGER) ELSE {0} END"


def form(template, *parts, theirs=None):
    return template.format(*(it[0] for it in parts)), (theirs or template).format(*(it[1] for it in parts))


def listed(parts):
    return form(", ".join("{}" for _ in parts), *parts)


class ExpressionGenerator(Generator):
    def __init__(self, plain, small_prefixes):
        """`small_prefixes` have so few rows that all of them can be sorted or grouped."""
        super().__init__(plain.random, plain.fields, plain.groupable, plain.prefixes, plain.tests_types)
        self.small_prefixes = small_prefixes
        self.texts = [it for it in self.fields if isinstance(it.values[0], str) and not it.is_mixed]
        self.numbers = [it for it in self.fields if it.is_summable]
        self.times = [it for it in self.fields if it.path == "placed"]
        # SQLite rounds each step of a sum, so summed numbers have only short binary fractions.
        self.is_summed = False

    def one_of(self, *makers):
        return self.random.choice(makers)()

    def among(self, *values):
        value = self.random.choice(values)
        return self.constant(value), literal(value)

    def query(self):
        self.parameters = []
        ours, theirs = self.one_of(self.computed_rows, self.distinct_rows, self.computed_groups, self.computed_totals)
        return Query(ours, theirs, self.parameters)

    def source(self, prefixes):
        prefix, plain = self.random.choice(prefixes), lambda: self.predicate(self.random.choice(self.fields))
        condition = self.one_of(plain, lambda: self.truth(2), lambda: form("{} AND ({})", plain(), self.truth(1)))
        keys = literal(prefix), f"key >= {literal(prefix)} AND key < {literal(prefix + chr(0x10FFFF))}"
        return form("FROM {} WHERE {}", keys, condition, theirs="FROM rows WHERE {} AND ({})")

    def columns(self, items):
        """Returns the list of `SELECT`, and for each item one of the ways to refer to it."""
        choice, numbered = self.random.choice, list(enumerate(items, start=1))
        columns = [form(f"{{}}{choice([' ', ' AS '])}c{at}", it) for at, it in numbered]
        ways = ["{{}}", "{0}", "c{0}", "coalesce(c{0}, NULL)"]
        return listed(columns), [form(choice(ways).format(at), it) for at, it in numbered]

    def sorted_page(self, select, order, ties, limits=(None, None, 0, 1, 7, 100)):
        choice = self.random.choice
        directions, nulls = ["", " ASC", " DESC"], ["", " NULLS FIRST", " NULLS LAST"]
        order = [form("{}" + choice(directions) + choice(nulls), it) for it in order]
        ours = select[0] + (f" ORDER BY {listed(order)[0]}" if order else "")
        limit, offset = choice(limits), choice([0, 0, 1, 3, 40])
        ours += "" if limit is None else f" LIMIT {self.constant(limit)}"
        ours += f" OFFSET {self.constant(offset)}" if offset else ""
        return (
            ours,
            f"{select[1]} ORDER BY {listed(order + ties)[1]} LIMIT {-1 if limit is None else limit} OFFSET {offset}",
        )

    def some(self, items):
        return self.random.sample(items, self.random.randint(0, min(2, len(items))))

    def computed_rows(self):
        columns, references = self.columns([self.scalar(2), self.scalar(2), self.field(self.fields)])
        prefixes, limits = self.random.choice([(self.prefixes, [1, 7, 100]), (self.small_prefixes, [None, 20_000])])
        select = form("SELECT {} {}", columns, self.source(prefixes))
        return self.sorted_page(select, self.some([*references, self.field(self.fields)]), [form("key")], limits)

    def distinct_rows(self):
        items = [self.one_of(lambda: self.field(self.groupable), lambda: form("coalesce({}, NULL)", self.scalar(1)))]
        columns, references = self.columns(items + self.some([self.field(self.groupable)]))
        select = form("SELECT DISTINCT {} {}", columns, self.source(self.small_prefixes))
        return self.sorted_page(select, self.some(references), references)

    def computed_totals(self):
        return form("SELECT {}, {} {}", self.total(), self.extreme(), self.source(self.prefixes))

    def computed_groups(self):
        random, key, total = self.random, self.scalar(1), self.total()
        is_distinct = random.random() < 0.2
        columns, references = self.columns([total] if is_distinct else [total, key, self.extreme()])
        by = key if is_distinct else random.choice([key, form("2"), form("c2")])
        template = f"SELECT {'DISTINCT ' * is_distinct}{{}} {{}} GROUP BY {{}}"
        select = form(template, columns, self.source(self.small_prefixes), by)
        if random.random() < 0.6:
            left = self.one_of(self.total, lambda: form("c1"))
            select = form(f"{{}} HAVING {{}} {random.choice(COMPARISONS[2:])} {{}}", select, left, self.among(0, 1, 5))
        if is_distinct:
            return self.sorted_page(select, references, [])
        return self.sorted_page(select, self.some(references), [key])

    def total(self):
        self.is_summed = True
        sums = ["sum({})", "avg({})", "sum(DISTINCT {})", "avg(DISTINCT {})", "sum({}) * 1.0 / count(*)"]
        total = self.one_of(
            lambda: form("count(DISTINCT {})", self.scalar(1)),
            lambda: form(self.random.choice(sums), self.number(1)),
            lambda: form("count(*) - sum({})", self.truth(1)),
        )
        self.is_summed = False
        return total

    def extreme(self):
        return form(self.random.choice(["min({})", "max({})"]), self.scalar(1))

    def field(self, fields):
        chosen = self.random.choice(fields)
        return chosen.path, chosen.column

    def scalar(self, depth):
        return self.random.choice([self.number, self.number, self.text, self.text, self.truth])(depth)

    def number(self, depth):
        choice = self.random.choice
        if depth == 0:
            return self.numbers_of(choice(self.numbers))
        inner, is_exact = lambda: self.number(depth - 1), self.is_summed

        def divisor():
            return self.among(0, 2, -4, 0.5, *[3, 7] * (not is_exact))

        target = choice(["INTEGER", *["REAL"] * (not is_exact)])
        part = f"substr({{}}, {choice([1, 2, -3])}, 3)"
        casts = [f"TRY_CAST({part} AS {target})", f"CAST(plain_number({part}) AS {target})"]
        ours, theirs = casts if self.tests_types else [f"CAST({part} AS {target})"] * 2
        # Without parentheses both parsers must agree on the precedence.
        return self.one_of(
            lambda: form(choice(["{} + {}", "{} - {}", "({} - {})", "{} % {}"]), inner(), inner()),
            lambda: form(choice(["{} * {}", "{} % {}"]), inner(), self.among(0, 3, -7, 2.5, 10, None)),
            lambda: form("{} / {}", inner(), divisor(), theirs="{} * 1.0 / {}"),
            lambda: form(choice(["- {}", "abs({})", "round({})", "CAST({} AS INTEGER)"]), inner()),
            lambda: form(
                "round({} * 1.0 / {}, {})", self.number(0), divisor(), self.among(-1, *[1, 2] * (not is_exact))
            ),
            lambda: form("length({})", self.text(depth - 1)),
            lambda: form(ours, self.text(depth - 1), theirs=theirs),
            lambda: form("CAST(CAST({} AS NUMERIC) * 3 AS REAL)", self.number(0)),
            lambda: self.alternatives(inner, lambda: self.among(0, -1.5), depth),
        )

    def text(self, depth):
        if depth == 0:
            return self.field(self.texts)
        inner, position = lambda: self.text(depth - 1), lambda: self.among(*range(-4, 6), 400, -400, None)
        of_number = self.random.choice(["CAST({} AS TEXT)", "CAST({} AS TEXT)", "substr({}, 2)"])
        return self.one_of(
            lambda: form(self.random.choice(["lower({})", "upper({})"]), inner()),
            lambda: form("substr({}, {})", inner(), position()),
            lambda: form("substr({}, {}, {})", inner(), position(), position()),
            lambda: form(of_number, self.number(0), theirs=of_number.format(WITHOUT_POINT)),
            lambda: self.alternatives(inner, lambda: self.among("", "None"), depth),
            # The previous release has neither.
            *[lambda: self.part(inner()), self.period] * self.tests_types,
        )

    def part(self, text: tuple[str, str]) -> tuple[str, str]:
        delimiter, position = self.among("/", "a", "zz", "é", " ", ""), self.among(1, 2, 3, -1, -2, 400, None)
        return form("split_part({}, {}, {})", text, delimiter, position)

    def period(self) -> tuple[str, str]:
        if not self.times:
            return self.text(0)
        unit = self.among("hour", "day", "week", "month", "quarter", "year")
        return form("date_trunc({}, {})", unit, self.field(self.times))

    def alternatives(self, result, constant, depth):
        def branch():
            return form("WHEN {} THEN {}", self.among(0, 1, 2, None), result())

        return self.one_of(
            lambda: form("coalesce({}, {}, {})", result(), result(), constant()),
            lambda: form("nullif({}, {})", result(), self.one_of(result, constant)),
            lambda: form("ifnull({}, {})", result(), constant()),
            lambda: form("CASE WHEN {} THEN {} ELSE {} END", self.truth(depth - 1), result(), constant()),
            lambda: form("CASE {} % 3 {} {} END", self.number(0), branch(), branch()),
        )

    def truth(self, depth):
        choice = self.random.choice
        if depth == 0:
            return self.predicate(choice(self.fields[1:]))
        kind, negation = choice([self.number, self.text]), choice(["", "NOT "])
        inner, word = (
            lambda: kind(depth - 1),
            lambda: self.one_of(lambda: self.among("a", "é", '"'), lambda: self.text(0)),
        )
        element = "CASE WHEN tags NOT NULL THEN {} %sIN (SELECT value FROM json_each(tags)) END"

        def pattern():
            return self.among("%a%", "C_", "%É%", "%Z", "LIB%", "%_B%")

        return self.one_of(
            lambda: form(f"{{}} {choice(COMPARISONS)} {{}}", inner(), inner()),
            lambda: form(f"{{}} {negation}{choice(['BETWEEN {} AND {}', 'IN ({}, {})'])}", inner(), kind(0), kind(0)),
            lambda: form(f"{{}} IS {negation}NULL OR {{}} % 2", inner(), self.number(0)),
            lambda: form(
                f"{{}} {negation}ILIKE {{}}", self.text(0), pattern(), theirs=f"lower({{}}) {negation}LIKE lower({{}})"
            ),
            lambda: form(f"{{}} {negation}IN tags", word(), theirs=element % negation),
            lambda: form("{} = ANY(tags)", word(), theirs=element % ""),
        )
