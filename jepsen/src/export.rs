//! Writes a history in the formats of other checkers, as an independent check on ours. Elle reads
//! the lists and Knossos reads the registers, both in Jepsen's EDN format.
//!
//! The export must not leave out anything such a checker would examine, and must not judge
//! anything.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::history::{Event, Function, Kind, ListStep};
use crate::interning::SharedStr;

/// Writes `lists.edn` and `registers.edn` into `dir`, which is created. Returns
/// the names of the files.
///
/// # Errors
/// The directory or a file can't be written.
pub fn write(history: &[Event], dir: &Path) -> Result<Vec<String>, String> {
    let files = BTreeMap::from([
        ("lists.edn".to_owned(), lists(history)),
        ("registers.edn".to_owned(), registers(history)),
    ]);
    fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    for (name, text) in &files {
        let path = dir.join(name);
        fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(files.into_keys().collect())
}

fn kind(event: &Event) -> &'static str {
    match event.kind {
        Kind::Invoke => "invoke",
        Kind::Ok => "ok",
        Kind::Fail => "fail",
        Kind::Info => "info",
    }
}

/// An EDN string, which has the same syntax as a JSON string.
fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("a string is valid JSON")
}

fn head(event: &Event, f: &str) -> String {
    let Event { index, time, process, .. } = event;
    format!(
        "{{:index {index} :time {time} :process {process} :type :{} :f :{f} :value ",
        kind(event)
    )
}

/// Transactions on lists, in the format of `elle.list-append`.
fn lists(history: &[Event]) -> String {
    let step = |step: &ListStep| match step {
        ListStep::Append { k, v } => format!("[:append {} {}]", quoted(k), quoted(v)),
        ListStep::R { k, v: None } => format!("[:r {} nil]", quoted(k)),
        ListStep::R { k, v: Some(list) } => {
            let list: Vec<String> = list.iter().map(|element| quoted(element)).collect();
            format!("[:r {} [{}]]", quoted(k), list.join(" "))
        }
    };
    let line = |event: &Event| {
        let steps: Vec<String> = event.txn.iter().map(step).collect();
        format!("{}[{}]}}\n", head(event, "txn"), steps.join(" "))
    };
    history.iter().filter(|event| event.f == Function::Txn).map(line).collect()
}

fn register(event: &Event) -> Option<&'static str> {
    match event.f {
        Function::Read => Some("read"),
        Function::Write => Some("write"),
        Function::Cas => Some("cas"),
        _ => None,
    }
}

/// Other checkers represent a compare-and-set that did not write as a failed operation.
fn with_failed_cas(event: &Event) -> Event {
    let found_other =
        event.f == Function::Cas && event.kind == Kind::Ok && event.swapped == Some(false);
    if found_other { Event { kind: Kind::Fail, ..event.clone() } } else { event.clone() }
}

/// Registers with values as `[key value]`, in the format of `jepsen.independent`.
fn registers(history: &[Event]) -> String {
    let text =
        |value: &Option<SharedStr>| value.as_deref().map_or_else(|| "nil".to_owned(), quoted);
    let line = |event: &Event| {
        let f = register(event)?;
        let event = with_failed_cas(event);
        let value = match event.f {
            Function::Cas => format!("[{} {}]", text(&event.expected), text(&event.value)),
            _ => text(&event.value),
        };
        Some(format!("{}[{} {value}]}}\n", head(&event, f), text(&event.key)))
    };
    history.iter().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::events_of;

    #[test]
    fn lists_have_elles_format() {
        let history = events_of(&[
            r#""process":1,"type":"invoke","f":"txn","txn":[{"f":"append","k":"a","v":"1"},{"f":"r","k":"b","v":null}]"#,
            r#""process":1,"type":"ok","f":"txn","txn":[{"f":"append","k":"a","v":"1"},{"f":"r","k":"b","v":["2","3"]}]"#,
            r#""process":2,"type":"ok","f":"read","key":"x""#,
        ]);
        assert_eq!(
            lists(&history),
            "{:index 0 :time 0 :process 1 :type :invoke :f :txn :value [[:append \"a\" \"1\"] [:r \
             \"b\" nil]]}\n\
             {:index 1 :time 0 :process 1 :type :ok :f :txn :value [[:append \"a\" \"1\"] [:r \
             \"b\" [\"2\" \"3\"]]]}\n"
        );
    }

    #[test]
    fn registers_have_the_format_of_knossos() {
        let history = events_of(&[
            r#""process":1,"type":"invoke","f":"write","key":"x","value":"v7""#,
            r#""process":1,"type":"ok","f":"write","key":"x","value":"v7""#,
            r#""process":2,"type":"invoke","f":"cas","key":"x","expected":"v7","value":"v8""#,
            r#""process":2,"type":"ok","f":"cas","key":"x","expected":"v7","value":"v9","swapped":false"#,
            r#""process":3,"type":"invoke","f":"read","key":"x""#,
            r#""process":3,"type":"info","f":"read","key":"x""#,
        ]);
        let edn = registers(&history);
        assert!(edn.contains(":type :ok :f :write :value [\"x\" \"v7\"]}"), "{edn}");
        assert!(edn.contains(":type :fail :f :cas :value [\"x\" [\"v7\" \"v9\"]]}"), "{edn}");
    }
}
