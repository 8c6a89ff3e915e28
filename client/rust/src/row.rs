//! One row of the result of a query. Invariant: a cell is converted exactly, or not at all.

use crate::Error;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::sync::Arc;

/// A row of a query: one JSON value for each column. A missing field is `null`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    columns: Arc<[String]>,
    cells: Vec<String>,
}

impl Row {
    pub(crate) fn new(columns: Arc<[String]>, cells: Vec<String>) -> Result<Self, Error> {
        if columns.len() != cells.len() {
            return Err(Error::Protocol("a row of a query does not have its columns"));
        }
        Ok(Self { columns, cells })
    }

    /// The JSON texts, in the order of the columns.
    #[must_use]
    pub fn cells(&self) -> &[String] {
        &self.cells
    }

    /// The JSON text of a column.
    ///
    /// # Errors
    /// `Invalid` if the query has no such column.
    pub fn json(&self, column: &str) -> Result<&str, Error> {
        let at = self.columns.iter().position(|name| name == column).ok_or_else(|| {
            let names = self.columns.join("`, `");
            invalid(column, format!("there is no column `{column}`; the query has `{names}`"))
        })?;
        Ok(&self.cells[at])
    }

    /// The value of a column. Use an `Option` if it may be `NULL`, and `i128` for sums that may exceed 64 bits.
    ///
    /// # Errors
    /// `Invalid` if the query has no such column, or if the value is not a `T`.
    pub fn get<T: DeserializeOwned>(&self, column: &str) -> Result<T, Error> {
        serde_json::from_str(self.json(column)?)
            .map_err(|error| invalid(column, format!("the column `{column}`: {error}")))
    }

    /// The bytes of a string, which need not be UTF-8: for `_key`, and for a `_value` that is not JSON.
    ///
    /// # Errors
    /// `Invalid` if the query has no such column, or if the value is no string.
    pub fn bytes(&self, column: &str) -> Result<Bytes, Error> {
        let json = self.json(column)?;
        let encoded = json.strip_prefix(r#"{"base64":""#).and_then(|it| it.strip_suffix(r#""}"#));
        match encoded.and_then(|encoded| BASE64.decode(encoded).ok()) {
            Some(bytes) => Ok(bytes.into()),
            None => self.get::<String>(column).map(Bytes::from),
        }
    }

    /// The row as a JSON object, with a member for each column.
    #[must_use]
    pub fn to_json(&self) -> String {
        let mut object = String::from("{");
        for (name, cell) in self.columns.iter().zip(&self.cells) {
            object.extend((object.len() > 1).then_some(','));
            object.push_str(&serde_json::to_string(name).expect("every string has a form in JSON"));
            object.push(':');
            object.push_str(cell);
        }
        object + "}"
    }

    /// The row as a struct whose fields have the names of columns.
    ///
    /// # Errors
    /// `Invalid` if the row is not a `T`.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_str(&self.to_json())
            .map_err(|error| invalid("", format!("the row: {error}")))
    }
}

fn invalid(column: &str, message: String) -> Error {
    Error::Invalid { field: column.to_owned(), message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_converted_exactly_or_refused() {
        let columns = ["sum", "_key", "no\"ne"].map(str::to_owned);
        let cells = ["18446744073709551617", r#"{"base64":"/w=="}"#, "null"].map(str::to_owned);
        let row = Row::new(columns.into(), cells.into()).unwrap();
        assert_eq!(row.get::<i128>("sum").unwrap(), (1 << 64) + 1);
        assert!(row.get::<u64>("sum").is_err() && row.bytes("sum").is_err());
        assert_eq!(row.bytes("_key").unwrap(), &b"\xff"[..]);
        assert_eq!(row.get::<Option<String>>("no\"ne").unwrap(), None);
        assert!(row.json("total").unwrap_err().to_string().contains("has `sum`, `_key`"));
        let object = r#"{"sum":18446744073709551617,"_key":{"base64":"/w=="},"no\"ne":null}"#;
        assert_eq!(row.to_json(), object);

        #[derive(serde::Deserialize)]
        struct Total {
            sum: u128,
        }
        assert_eq!(row.parse::<Total>().unwrap().sum, (1 << 64) + 1);
    }
}
