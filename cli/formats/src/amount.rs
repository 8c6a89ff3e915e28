//! Separates the number of a cell from the currency, the unit or the accountant's minus around it.

use std::borrow::Cow;

const CURRENCY_SIGNS: [char; 11] = ['$', '€', '£', '¥', '₹', '₩', '₽', '₺', '₪', '฿', '¢'];
const CURRENCIES: [&str; 10] =
    ["USD", "EUR", "GBP", "CHF", "JPY", "CNY", "INR", "CAD", "AUD", "kr"];
const UNITS: [&str; 29] = [
    "%", "‰", "°", "°C", "°F", "mg", "g", "kg", "t", "lb", "mm", "cm", "m", "km", "ml", "l", "ms",
    "s", "min", "h", "kB", "MB", "GB", "km/h", "m/s", "mph", "kW", "kWh", "pcs",
];

/// A cell like `-5`, `$5`, `5 kg` or `(5.00)`.
pub struct Amount<'a> {
    /// With its sign in front. It need not be a valid number.
    pub number: Cow<'a, str>,
    /// The currency or unit; empty for a bare number.
    pub unit: String,
    /// Brackets or a minus at the end make it negative.
    pub is_negated: bool,
}

impl<'a> Amount<'a> {
    pub fn of(text: &'a str) -> Option<Self> {
        let text: Cow<'a, str> =
            if text.is_ascii() { text.into() } else { text.chars().map(narrow).collect() };
        let is_digit = |it: char| it.is_ascii_digit();
        let (first, end) = (text.find(is_digit)?, text.rfind(is_digit)? + 1);
        let first = first - usize::from(text[..first].ends_with(['.', ',']));
        if end == text.len() && matches!(&text[..first], "" | "-" | "+") {
            return Some(Self { number: text, unit: String::new(), is_negated: false });
        }
        let (before, after) = (&text[..first], &text[end..]);
        let is_sign = |it: &char| "()+-".contains(*it);
        let signs = |affix: &str| affix.chars().filter(is_sign).collect::<String>();
        let (sign, is_negated) = match (signs(before).as_str(), signs(after).as_str()) {
            ("" | "+", "") => ("", false),
            ("-", "") => ("-", false),
            ("(", ")") | ("", "-") => ("-", true),
            _ => return None,
        };
        let [prefix, suffix] = [before, after]
            .map(|it| it.trim_matches(|it: char| it.is_whitespace() || is_sign(&it)));
        // `CAD-12` is a ticket, and `1990s` a decade.
        let is_apart = |affix: &str| affix.contains(char::is_whitespace);
        let is_letter = |unit: &str| unit.len() == 1 && unit != "%";
        let unit = match (prefix, suffix) {
            ("", "") if is_negated => "",
            (unit, "") if has_currency_sign(unit) || (is_currency(unit) && is_apart(before)) => {
                unit
            }
            ("", unit) if is_currency(unit) => unit,
            ("", unit) if is_unit(unit) && (is_apart(after) || !is_letter(unit)) => unit,
            _ => return None,
        };
        let number = [sign, &text[first..end]].concat().into();
        Some(Self { number, unit: unit.to_owned(), is_negated })
    }
}

/// The ASCII form of a full-width character, and of the typographic minus.
fn narrow(character: char) -> char {
    match character {
        '−' => '-',
        '！'..='～' => char::from_u32(u32::from(character) - 0xfee0).unwrap_or(character),
        other => other,
    }
}

/// True for `$` and `US$`.
fn has_currency_sign(text: &str) -> bool {
    let country = text.strip_suffix(CURRENCY_SIGNS);
    country.is_some_and(|it| it.len() <= 2 && it.bytes().all(|byte| byte.is_ascii_uppercase()))
}

pub fn is_currency(text: &str) -> bool {
    has_currency_sign(text) || CURRENCIES.contains(&text)
}

/// Also true for a currency.
pub fn is_unit(text: &str) -> bool {
    UNITS.contains(&text) || is_currency(text)
}
