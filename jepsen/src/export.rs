//! Writes a history in the formats of other checkers, as an independent check of the ones here.
//! Elle reads lists and Knossos reads registers as Jepsen's EDN. Porcupine's Jepsen reader takes
//! log lines, one file for each key.
//!
//! The export must not leave out anything such a checker would examine, and must not judge
//! anything.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use crate::history::{Event, Function, Kind, ListStep};
use crate::interning::SharedStr;

/// Writes `lists.edn`, `registers.edn` and `register-KEY.log` into `dir`, which is created. Returns
/// the names of the files.
///
/// # Errors
/// The directory or a file can't be written.
pub fn write(history: &[Event], dir: &Path) -> Result<Vec<String>, String> {
    let mut files = BTreeMap::from([
        ("lists.edn".to_owned(), lists(history)),
        ("registers.edn".to_owned(), registers(history)),
    ]);
    for (key, log) in logs(history) {
        let key: String =
            key.chars().map(|symbol| if symbol.is_ascii_alphanumeric() { symbol } else { '-' }).collect();
        files.insert(format!("register-{key}.log"), log);
    }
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
    format!("{{:index {index} :time {time} :process {process} :type :{} :f :{f} :value ", kind(event))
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
    let found_other = event.f == Function::Cas && event.kind == Kind::Ok && event.swapped == Some(false);
    if found_other { Event { kind: Kind::Fail, ..event.clone() } } else { event.clone() }
}

/// Registers with values as `[key value]`, in the format of `jepsen.independent`.
fn registers(history: &[Event]) -> String {
    let text = |value: &Option<SharedStr>| value.as_deref().map_or_else(|| "nil".to_owned(), quoted);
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

/// One log for each key, in the format that Porcupine reads from Jepsen's etcd tests, with numbers
/// in place of values. Failed reads and operations with an unknown outcome are `:timed-out`.
fn logs(history: &[Event]) -> BTreeMap<SharedStr, String> {
    let mut numbers: BTreeMap<SharedStr, usize> = BTreeMap::new();
    let mut logs: BTreeMap<SharedStr, String> = BTreeMap::new();
    for event in history {
        let (Some(f), Some(key)) = (register(event), &event.key) else { continue };
        let event = with_failed_cas(event);
        let mut number = |value: &Option<SharedStr>| match value {
            None => "nil".to_owned(),
            Some(value) => {
                let next = numbers.len();
                numbers.entry(value.clone()).or_insert(next).to_string()
            }
        };
        let value = match (event.f, event.kind) {
            (_, Kind::Info) => ":timed-out".to_owned(),
            (Function::Read, Kind::Fail) => ":timed-out".to_owned(),
            (Function::Read, Kind::Invoke) => "nil".to_owned(),
            (Function::Cas, _) => format!("[{} {}]", number(&event.expected), number(&event.value)),
            _ => number(&event.value),
        };
        let log = logs.entry(key.clone()).or_default();
        let _ = writeln!(log, "INFO  jepsen.util - {}\t:{}\t:{f}\t{value}", event.process, kind(&event));
    }
    logs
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
            "{:index 0 :time 0 :process 1 :type :invoke :f :txn :value [[:append \"a\" \"1\"] [:r \"b\" nil]]}\n\
             {:index 1 :time 0 :process 1 :type :ok :f :txn :value [[:append \"a\" \"1\"] [:r \"b\" [\"2\" \"3\"]]]}\n"
        );
    }

    #[test]
    fn registers_have_the_formats_of_knossos_and_porcupine() {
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
        assert_eq!(
            logs(&history)["x"],
            "INFO  jepsen.util - 1\t:invoke\t:write\t0\nINFO  jepsen.util - 1\t:ok\t:write\t0\n\
             INFO  jepsen.util - 2\t:invoke\t:cas\t[0 1]\nINFO  jepsen.util - 2\t:fail\t:cas\t[0 2]\n\
             INFO  jepsen.util - 3\t:invoke\t:read\tnil\nINFO  jepsen.util - 3\t:info\t:read\t:timed-out\n"
        );
    }

    #[test]
    fn files_are_named_after_keys() {
        let dir = tempfile::tempdir().unwrap();
        let history = events_of(&[r#""process":1,"type":"invoke","f":"read","key":"r/1""#]);
        let wrote = write(&history, &dir.path().join("out")).unwrap();
        assert_eq!(wrote, ["lists.edn", "register-r-1.log", "registers.edn"]);
    }
}
