//! Checks that a created task exists until it is complete, stays on one node, and never returns to
//! an earlier state.

use std::collections::{BTreeMap, BTreeSet};

use crate::Verdict;
use crate::history::{Event, Function, History, Kind};
use crate::interning::SharedStr;

/// The number of the state `Complete`.
const COMPLETE: usize = 8;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let property = "every task completes on one node";
    let mut tasks: BTreeMap<SharedStr, TaskHistory> = BTreeMap::new();
    let mut violations = Vec::new();
    // For each process, the state that its task was known to have when the operation began.
    let mut known_states: BTreeMap<i64, usize> = BTreeMap::new();
    let mut lists = 0;

    for event in history.events {
        if event.f == Function::Tasks && event.kind == Kind::Ok {
            lists += 1;
            violations.extend(listed(event, &mut tasks).err());
            continue;
        }
        if !is_of_task(event.f) {
            continue;
        }
        let Some(id) = &event.key else { continue };

        let task = tasks.entry(id.clone()).or_default();
        match event.kind {
            Kind::Invoke => drop(known_states.insert(event.process, task.state)),
            Kind::Ok => {
                let floor = known_states.remove(&event.process).unwrap_or(0);
                if let Err(why) = task.take(event, floor) {
                    violations.push(format!("{}: task {id} {why}", event.name()));
                }
            }
            Kind::Fail | Kind::Info => {}
        }
    }

    for (id, task) in &tasks {
        if task.nodes.len() > 1 {
            violations.push(format!("task {id} was on several nodes: {:?}", task.nodes));
        }
        if task.is_made && lists > 0 && task.last != Some(COMPLETE) {
            let last =
                task.last.map_or("is lost".to_owned(), |state| format!("ended in state {state}"));
            violations.push(format!("task {id} was created and {last}"));
        }
    }

    if lists == 0 {
        violations.push("there is no final list of tasks".to_owned());
    }

    let made_count = tasks.values().filter(|task| task.is_made).count();
    let reports = tasks.values().map(|task| task.reports).sum::<usize>();
    let checked = format!("{made_count} tasks with {reports} accepted reports");
    Verdict { property, checked, violations }
}

fn is_of_task(f: Function) -> bool {
    matches!(f, Function::Make | Function::Claim | Function::Report | Function::Look)
}

#[derive(Default)]
struct TaskHistory {
    is_made: bool,
    nodes: BTreeSet<SharedStr>,
    /// The latest known state.
    state: usize,
    reports: usize,
    /// The state at the end of the run.
    last: Option<usize>,
}

impl TaskHistory {
    /// `floor` is the state that the task was known to have when this operation began.
    fn take(&mut self, end: &Event, floor: usize) -> Result<(), String> {
        match end.f {
            Function::Make => self.is_made = true,
            Function::Claim => self.nodes.extend(end.value.clone()),
            Function::Report => {
                let (state, taken): (usize, bool) = end.detail()?;
                if taken {
                    self.reports += 1;
                    self.nodes.extend(end.value.clone());
                    self.state = self.state.max(state);
                }
                if taken && state < floor {
                    return Err(format!("was accepted in state {state} after it was {floor}"));
                }
            }
            Function::Look if end.detail.is_some() => {
                let state: usize = end.detail()?;
                self.nodes.extend(end.value.clone());
                self.state = self.state.max(state);
                if state < floor {
                    return Err(format!("went back from state {floor} to {state}"));
                }
            }
            _ if self.is_made => return Err("was created but does not exist".to_owned()),
            _ => {}
        }
        Ok(())
    }
}

fn listed(event: &Event, tasks: &mut BTreeMap<SharedStr, TaskHistory>) -> Result<(), String> {
    let all: BTreeMap<SharedStr, (SharedStr, usize)> = event.detail()?;
    for (id, (node, state)) in all {
        let task = tasks.entry(id.clone()).or_default();
        task.nodes.insert(node);
        task.last = Some(state);
        if state < task.state {
            return Err(format!(
                "event {}: task {id} went back from state {} to {state}",
                event.index, task.state
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expect;

    const MADE: [&str; 2] = [
        r#""process":1,"type":"invoke","f":"make","key":"t""#,
        r#""process":1,"type":"ok","f":"make","key":"t""#,
    ];
    const DONE: [&str; 2] = [
        r#""process":1,"type":"invoke","f":"tasks""#,
        r#""process":1,"type":"ok","f":"tasks","detail":{"t":["a",8]}"#,
    ];

    fn between(lines: &[String], violation: Option<&str>) {
        let lines = lines.iter().map(String::as_str);
        expect(check, &MADE.into_iter().chain(lines).chain(DONE).collect::<Vec<_>>(), violation);
    }

    fn done(f: &str, rest: &str) -> [String; 2] {
        ["invoke", "ok"]
            .map(|kind| format!(r#""process":2,"type":"{kind}","f":"{f}","key":"t",{rest}"#))
    }

    #[test]
    fn a_task_is_completed_on_one_node() {
        let claimed = |node: &str| done("claim", &format!(r#""value":"{node}""#));
        between(&claimed("a"), None);
        between(&[claimed("a"), claimed("a")].concat(), None);
        between(&[claimed("a"), claimed("b")].concat(), Some("several nodes"));
        between(&done("report", r#""value":"a","detail":[3,true]"#), None);
        between(&done("report", r#""value":"b","detail":[3,false]"#), None);
        between(&done("report", r#""value":"b","detail":[3,true]"#), Some("several nodes"));
        expect(check, &MADE, Some("no final list"));
        let lost = r#""process":1,"type":"ok","f":"tasks","detail":{}"#;
        expect(check, &[MADE[0], MADE[1], DONE[0], lost], Some("is lost"));
        let open = r#""process":1,"type":"ok","f":"tasks","detail":{"t":["a",7]}"#;
        expect(check, &[MADE[0], MADE[1], DONE[0], open], Some("ended in state 7"));
        // The task may exist and be complete although its creation had an unknown outcome.
        expect(
            check,
            &[MADE[0], r#""process":1,"type":"info","f":"make","key":"t""#, DONE[0], lost],
            None,
        );
    }

    #[test]
    fn a_task_never_returns_to_an_earlier_state() {
        let look = |state: u8| done("look", &format!(r#""value":"a","detail":{state}"#));
        between(&[look(3), look(4)].concat(), None);
        between(&[look(4), look(3)].concat(), Some("went back from state 4 to 3"));
        let report = |state: u8| done("report", &format!(r#""value":"a","detail":[{state},true]"#));
        between(&[report(7), look(6)].concat(), Some("went back from state 7 to 6"));
        between(&[look(7), report(6)].concat(), Some("after it was 7"));
        between(&look(9), Some("went back from state 9 to 8"));
        let gone = ["invoke", "ok"]
            .map(|kind| format!(r#""process":2,"type":"{kind}","f":"look","key":"t""#));
        between(&gone, Some("created but does not exist"));
        // The read began before the report ended.
        let [begin, end] = look(6);
        between(
            &[&[begin.replace(":2", ":3")][..], &report(7), &[end.replace(":2", ":3")]].concat(),
            None,
        );
    }
}
