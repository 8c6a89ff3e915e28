//! The words of SQL: those that are no names, and those of features that queries lack.

use super::lexer::{Kind, Token};

/// A field with such a name needs quotes, unless it follows a dot. The list is short, because `order`, `group` and
/// `end` are common names of fields, and the grammar does not confuse them with keywords.
const RESERVED: [&str; 12] = [
    "SELECT", "FROM", "WHERE", "AND", "OR", "NOT", "NULL", "TRUE", "FALSE", "AS", "DISTINCT",
    "CASE",
];

/// The tokens with which a feature begins, its name if that is not the token, and what to do instead.
const FEATURES: [(&str, &str, &str); 16] = [
    ("JOIN INNER LEFT RIGHT FULL CROSS NATURAL", "JOIN", "a query reads one prefix"),
    ("INSERT UPDATE DELETE REPLACE MERGE UPSERT TRUNCATE INTO", "", "a query only reads"),
    ("CREATE DROP ALTER", "", "prefixes need no definition, and `admin indexes` manages indexes"),
    ("BEGIN COMMIT ROLLBACK FOR", "", "a query is no part of a transaction"),
    ("ALL", "", "leave it out"),
    ("ISNULL NOTNULL", "", "write IS NULL or IS NOT NULL"),
    ("FETCH TOP", "", "use LIMIT"),
    ("GLOB REGEXP RLIKE SIMILAR MATCH ~", "", "use LIKE, ILIKE, starts_with() or contains()"),
    ("ANALYZE", "EXPLAIN ANALYZE", "every result reports the rows that were examined"),
    ("SELECT EXISTS", "a subquery", ""),
    ("UNION INTERSECT EXCEPT WITH VALUES WINDOW OVER FILTER QUALIFY COLLATE SHOW SET", "", ""),
    ("||", "concatenation with ||", "for alternatives write OR"),
    ("::", "the operator ::", "write CAST(a AS INTEGER)"),
    ("->", "the operator ->", "write a.b for a nested field"),
    ("? : @", "this form of parameter", "write $1, $2 and so on"),
    ("`", "a name in backticks", "use double quotes"),
];

pub fn is_reserved(word: &str) -> bool {
    RESERVED.iter().any(|reserved| reserved.eq_ignore_ascii_case(word))
}

/// The message for a token that the grammar has no place for, if it begins a known feature.
pub fn refusal(token: &Token<'_>) -> Option<String> {
    if !matches!(token.kind, Kind::Word | Kind::Symbol) {
        return None;
    }
    let (_, name, advice) =
        FEATURES.iter().find(|(tokens, ..)| tokens.split(' ').any(|text| token.is(text)))?;
    let name = if name.is_empty() { token.text.to_ascii_uppercase() } else { (*name).to_owned() };
    let separator = if advice.is_empty() { "" } else { "; " };
    Some(format!("{name} is not supported{separator}{advice}"))
}
