//! Prints the responses of managers.

use std::io::{self, Write};

use serde_json::Value;
use tabwriter::TabWriter;

/// Prints a response as text. A list becomes a table with the given columns, and an object becomes
/// one line for each field. If `columns` is `None`, the response is printed as JSON.
pub fn print(response: &Value, columns: Option<&[&str]>, out: impl Write) -> io::Result<()> {
    let mut out = TabWriter::new(out);
    match (response, columns) {
        (Value::Array(rows), None) => rows.iter().try_for_each(|row| writeln!(out, "{row}"))?,
        (value, None) => writeln!(out, "{value}")?,
        (Value::Array(rows), Some(columns)) => {
            writeln!(out, "{}", columns.join("\t").to_uppercase())?;
            for row in rows {
                let cells: Vec<String> = columns.iter().map(|name| text(&row[name])).collect();
                writeln!(out, "{}", cells.join("\t"))?;
            }
        }
        (Value::Object(fields), Some(_)) => {
            fields
                .iter()
                .try_for_each(|(name, value)| writeln!(out, "{name}:\t{}", text(value)))?;
        }
        (value, Some(_)) => writeln!(out, "{}", text(value))?,
    }
    out.flush()
}

/// Formats a value as a single line. Control characters are removed, because values can come from
/// other machines and must not be able to control the terminal.
fn text(value: &Value) -> String {
    let text = match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Object(fields) => {
            let pairs = fields.iter().map(|(name, value)| format!("{name}={}", text(value)));
            pairs.collect::<Vec<_>>().join(",")
        }
        other => other.to_string(),
    };
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn check(response: &Value, columns: Option<&[&str]>, expected: &str) {
        let mut out = Vec::new();
        print(response, columns, &mut out).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn responses_are_printed_as_tables_or_json() {
        let list = json!([{"id": "a", "slot": 1}, {"id": "long\n\u{1b}[2J", "labels": {"x": "1", "y": "2"}}]);
        let table = "ID         SLOT  LABELS\na          1     \nlong  [2J        x=1,y=2\n";
        check(&list, Some(&["id", "slot", "labels"]), table);
        check(&json!([1, {"a": "\t"}]), None, "1\n{\"a\":\"\\t\"}\n");
        check(&json!({"point": "p", "changed": 2}), Some(&[]), "changed:  2\npoint:    p\n");
        check(&json!("token"), Some(&[]), "token\n");
    }
}
