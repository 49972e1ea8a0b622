//! Checks that transactions on lists are strictly serializable: one order of all transactions
//! explains every list that was read, and it respects real time.
//!
//! The method comes from Elle (Kingsbury and Alvaro, 2020). A list shows the order of its writers,
//! and therefore which transaction depends on which. If the dependencies form a cycle, no order
//! exists.
//!
//! Cycles are named after Adya's anomalies: G0 (writes only), G1c (writes and reads), G-single (one
//! missed write) and G2 (several missed writes). "In time" means that the cycle exists only
//! together with the real-time order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::Verdict;
use crate::history::{Function, History, Kind, ListStep, Operation};
use crate::interning::SharedStr;

/// Why one transaction comes before another, with the strongest reason first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Dependency {
    /// The first transaction appended an element directly before an element of the second.
    WriteWrite,
    /// The second transaction read an element that the first appended.
    WriteRead,
    /// The first transaction read a list without an element that the second appended.
    ReadWrite,
    /// The first transaction completed before the second began.
    Time,
}

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let property = "transactions are strictly serializable";
    let transactions: Vec<&Operation> =
        history.operations.iter().filter(|op| op.invoke.f == Function::Txn).collect();
    let mut dependencies = DependencyBuilder {
        transactions: &transactions,
        edges: Vec::new(),
        violations: Vec::new(),
    };

    let lists = dependencies.collect_lists();
    dependencies.add_list_order(&lists);
    dependencies.add_real_time_order();
    dependencies.find_cycles();

    let elements: usize = lists.values().map(|list| list.longest.len()).sum();
    let checked = format!(
        "{} transactions on {} lists with {elements} elements",
        transactions.iter().filter(|op| op.outcome() == Kind::Ok).count(),
        lists.values().filter(|list| !list.readers.is_empty()).count()
    );
    Verdict { property, checked, violations: dependencies.violations }
}

/// The writers and readers of one list.
#[derive(Default)]
struct ListHistory<'a> {
    /// The transaction that appends each element.
    writers: BTreeMap<&'a str, usize>,
    /// The longest content that was read.
    longest: &'a [SharedStr],
    /// The transactions that read the list, each with what it read.
    readers: Vec<(usize, &'a [SharedStr])>,
}

/// Collects which transaction comes before which.
struct DependencyBuilder<'a> {
    transactions: &'a [&'a Operation<'a>],
    /// The edges between nodes. A node whose number is above all transactions is a point in time at
    /// which a transaction completed.
    edges: Vec<(usize, usize, Dependency)>,
    violations: Vec<String>,
}

impl<'a> DependencyBuilder<'a> {
    fn name(&self, txn: usize) -> String {
        let operation = self.transactions[txn];
        operation.end.unwrap_or(operation.invoke).name()
    }

    fn violation(&mut self, txn: usize, why: impl std::fmt::Display) {
        let name = self.name(txn);
        self.violations.push(format!("{name}: {why}"));
    }

    fn edge(&mut self, from: usize, to: usize, why: Dependency) {
        if from != to {
            self.edges.push((from, to, why));
        }
    }

    /// Collects the writers and readers of each list, and its longest content.
    fn collect_lists(&mut self) -> BTreeMap<&'a str, ListHistory<'a>> {
        let mut lists: BTreeMap<&str, ListHistory> = BTreeMap::new();
        for (txn, operation) in self.transactions.iter().enumerate() {
            for step in &operation.invoke.txn {
                if let ListStep::Append { k, v } = step
                    && lists.entry(k).or_default().writers.insert(v, txn).is_some()
                {
                    self.violation(
                        txn,
                        format_args!("{v} is appended to {k} twice: bug in the workload"),
                    );
                }
            }

            let Some(end) = operation.done() else { continue };
            let mut own: BTreeMap<&str, Vec<SharedStr>> = BTreeMap::new();
            for step in &end.txn {
                match step {
                    ListStep::Append { k, v } => own.entry(k).or_default().push(v.clone()),
                    ListStep::R { k, v } => {
                        let list = v.as_deref().unwrap_or_default();
                        let own_appends =
                            own.get(k.as_str()).map(Vec::as_slice).unwrap_or_default();
                        let (before, after) =
                            list.split_at(list.len().saturating_sub(own_appends.len()));
                        if after != own_appends {
                            self.violation(
                                txn,
                                format_args!("it does not see its own elements in {k}"),
                            );
                            continue;
                        }
                        let list = lists.entry(k).or_default();
                        list.readers.push((txn, before));
                        if before.len() > list.longest.len() {
                            list.longest = before;
                        }
                    }
                }
            }
        }
        lists
    }

    /// Returns which transactions were certainly executed, because they were acknowledged or
    /// because an element that they appended was read.
    fn executed(&self, lists: &BTreeMap<&str, ListHistory>) -> Vec<bool> {
        let mut is_executed: Vec<bool> =
            self.transactions.iter().map(|operation| operation.done().is_some()).collect();
        for list in lists.values() {
            let writers =
                list.longest.iter().filter_map(|element| list.writers.get(element.as_str()));
            for &writer in writers {
                is_executed[writer] = true;
            }
        }
        is_executed
    }

    /// Adds the dependencies that the lists show.
    fn add_list_order(&mut self, lists: &BTreeMap<&'a str, ListHistory<'a>>) {
        let is_executed = self.executed(lists);
        for (key, list) in lists.iter().filter(|(_, list)| !list.readers.is_empty()) {
            let mut visited = BTreeSet::new();
            for element in list.longest {
                if !visited.insert(element.as_str()) {
                    self.violations.push(format!("{key} contains {element} twice"));
                }
            }

            let writers: Vec<Option<usize>> = list
                .longest
                .iter()
                .map(|element| list.writers.get(element.as_str()).copied())
                .collect();
            for (pair, elements) in writers.windows(2).zip(list.longest.windows(2)) {
                if let [Some(one), Some(other)] = pair {
                    self.edge(*one, *other, Dependency::WriteWrite);
                    if one == other
                        && self.append_position(*one, key, &elements[0])
                            > self.append_position(*one, key, &elements[1])
                    {
                        let why = format_args!(
                            "{} is in {key} before {}, which was appended first",
                            elements[0], elements[1]
                        );
                        self.violation(*one, why);
                    }
                }
            }

            // An element that was certainly appended, but appears in no list that was read, comes
            // after all readers.
            let unread = list
                .writers
                .iter()
                .filter(|(element, txn)| is_executed[**txn] && !visited.contains(*element));
            let unread: Vec<usize> = unread.map(|(_, txn)| *txn).collect();

            for (reader, read) in &list.readers {
                self.add_reader_order(*reader, key, read, list.longest, &writers);
                for &writer in unread.iter() {
                    self.edge(*reader, writer, Dependency::ReadWrite);
                }
            }
        }
    }

    /// The position of the step that appends the element.
    fn append_position(&self, txn: usize, key: &str, element: &SharedStr) -> Option<usize> {
        let appends = |step: &ListStep| matches!(step, ListStep::Append { k, v } if k.as_str() == key && v == element);
        self.transactions[txn].invoke.txn.iter().position(appends)
    }

    /// Adds the dependencies of a transaction that read `read` from the list `key`. `list` is the
    /// longest content that anyone read, and `writers` has the writer of each of its elements.
    fn add_reader_order(
        &mut self,
        reader: usize,
        key: &str,
        read: &[SharedStr],
        list: &[SharedStr],
        writers: &[Option<usize>],
    ) {
        if !list.starts_with(read) {
            self.violation(
                reader,
                format_args!("what it read of {key} is not a prefix of what others read"),
            );
            return;
        }

        if let Some(next) = writers.get(read.len()).copied().flatten() {
            self.edge(reader, next, Dependency::ReadWrite);
        }

        for (element, writer) in read.iter().zip(writers) {
            match writer {
                None => {
                    self.violation(reader, format_args!("{element} in {key} was never appended"))
                }
                // `read` excludes the reader's earlier appends, so this one is from a later step.
                Some(writer) if *writer == reader => {
                    self.violation(
                        reader,
                        format_args!("it read {element} in {key} before it appended it"),
                    );
                }
                Some(writer) if self.transactions[*writer].outcome() == Kind::Fail => {
                    self.violation(
                        reader,
                        format_args!("G1a: {element} in {key} comes from a failed transaction"),
                    );
                }
                Some(_) => {}
            }
        }

        let Some(writer) = writers[..read.len()].last().copied().flatten() else { return };
        self.edge(writer, reader, Dependency::WriteRead);
        // The transaction saw a state in the middle of another one.
        if writer != reader && writers.get(read.len()).copied().flatten() == Some(writer) {
            self.violation(
                reader,
                format_args!("G1b: it saw only some of the changes of {}", self.name(writer)),
            );
        }
    }

    /// Adds the real-time order. Each point in time at which a transaction completed precedes the
    /// next such point, and precedes the transactions that begin right after it. This takes three
    /// edges per transaction, however many transactions run concurrently.
    fn add_real_time_order(&mut self) {
        let ends = self
            .transactions
            .iter()
            .enumerate()
            .filter_map(|(txn, op)| Some((op.done()?.index, txn)));
        let mut ends: Vec<(u64, usize)> = ends.collect();
        ends.sort_unstable();

        let mut ends = ends.into_iter().peekable();
        let mut moment = self.transactions.len();
        for (txn, operation) in self.transactions.iter().enumerate() {
            while let Some((_, ended)) = ends.next_if(|(end, _)| *end < operation.invoke.index) {
                self.edge(moment, moment + 1, Dependency::Time);
                moment += 1;
                self.edge(ended, moment, Dependency::Time);
            }
            self.edge(moment, txn, Dependency::Time);
        }
    }

    fn find_cycles(&mut self) {
        use Dependency::{ReadWrite, Time, WriteRead, WriteWrite};
        let levels: [(&str, &[Dependency]); 6] = [
            ("G0", &[WriteWrite]),
            ("G1c", &[WriteWrite, WriteRead]),
            ("G2", &[WriteWrite, WriteRead, ReadWrite]),
            ("G0 in time", &[WriteWrite, Time]),
            ("G1c in time", &[WriteWrite, WriteRead, Time]),
            ("G2 in time", &[WriteWrite, WriteRead, ReadWrite, Time]),
        ];

        let graph = DependencyGraph::new(std::mem::take(&mut self.edges), self.transactions.len());
        // The last level contains the edges of all others.
        if graph.cyclic_part(levels[5].1).is_empty() {
            return;
        }

        // Only the strongest anomaly is reported, because the weaker ones have the same cause.
        let found = levels.iter().find_map(|(name, allowed)| Some((name, graph.cycle(allowed)?)));
        let (name, cycle) = found.expect("the remaining nodes contain a cycle");

        let steps = cycle.iter().map(|(from, why)| format!("{} -{why:?}->", self.name(*from)));
        let steps: Vec<String> = steps.collect();
        let overlooked = cycle.iter().filter(|(_, why)| *why == ReadWrite).count();
        let name =
            if overlooked == 1 { name.replace("G2", "G-single") } else { (*name).to_owned() };
        self.violations.push(format!("{name}: {} back to the first", steps.join(" ")));
    }
}

/// The dependencies, sorted by source, keeping the strongest reason for each pair of nodes.
struct DependencyGraph {
    edges: Vec<(usize, usize, Dependency)>,
    /// The index at which the edges of each node begin, and the end of the last node's edges.
    starts: Vec<usize>,
    /// Nodes from this number on are points in time.
    transactions: usize,
}

impl DependencyGraph {
    fn new(mut edges: Vec<(usize, usize, Dependency)>, transactions: usize) -> Self {
        edges.sort_unstable();
        edges.dedup_by_key(|(from, to, _)| (*from, *to));

        let nodes = edges.iter().map(|(from, to, _)| from.max(to) + 1).max().unwrap_or(0);

        // Count the edges of each node, and then turn the counts into offsets by summing them up.
        let mut starts = vec![0; nodes + 1];
        for (from, ..) in edges.iter() {
            starts[from + 1] += 1;
        }
        for node in 0..nodes {
            starts[node + 1] += starts[node];
        }
        Self { edges, starts, transactions }
    }

    fn next(
        &self,
        node: usize,
        allowed: &[Dependency],
    ) -> impl Iterator<Item = (usize, Dependency)> {
        let edges = &self.edges[self.starts[node]..self.starts[node + 1]];
        edges.iter().filter(|(.., why)| allowed.contains(why)).map(|(_, to, why)| (*to, *why))
    }

    /// The nodes that remain after repeatedly removing all nodes without incoming edges: cycles and
    /// everything reachable from them.
    fn cyclic_part(&self, allowed: &[Dependency]) -> BTreeSet<usize> {
        let nodes = self.starts.len() - 1;
        let mut in_degree = vec![0_usize; nodes];
        for (to, _) in (0..nodes).flat_map(|node| self.next(node, allowed)) {
            in_degree[to] += 1;
        }
        let mut free: Vec<usize> = (0..nodes).filter(|&node| in_degree[node] == 0).collect();

        while let Some(node) = free.pop() {
            for (to, _) in self.next(node, allowed) {
                in_degree[to] -= 1;
                if in_degree[to] == 0 {
                    free.push(to);
                }
            }
        }
        (0..nodes).filter(|&node| in_degree[node] > 0).collect()
    }

    /// Returns the shortest cycle through the first node that is on a cycle, with length measured
    /// in transactions. Each entry includes the reason why it precedes the next.
    fn cycle(&self, allowed: &[Dependency]) -> Option<Vec<(usize, Dependency)>> {
        let left = self.cyclic_part(allowed);
        left.range(..self.transactions).find_map(|&start| {
            let mut predecessors: BTreeMap<usize, (usize, Dependency)> = BTreeMap::new();
            let mut queue = VecDeque::from([start]);
            while let Some(node) = queue.pop_front() {
                for (to, why) in self.next(node, allowed).filter(|(to, _)| left.contains(to)) {
                    if predecessors.contains_key(&to) {
                        continue;
                    }
                    predecessors.insert(to, (node, why));
                    if to == start {
                        return Some(self.path_back(start, &predecessors));
                    }
                    // Points in time do not count towards the length.
                    if to < self.transactions { queue.push_back(to) } else { queue.push_front(to) }
                }
            }
            None
        })
    }

    /// The path from `start` back to itself, without points in time.
    fn path_back(
        &self,
        start: usize,
        predecessors: &BTreeMap<usize, (usize, Dependency)>,
    ) -> Vec<(usize, Dependency)> {
        let mut cycle = Vec::new();
        let mut node = start;
        while cycle.is_empty() || node != start {
            let (from, why) = predecessors[&node];
            if from < self.transactions {
                cycle.push((from, why));
            }
            node = from;
        }
        cycle.reverse();
        cycle
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::expect;

    /// Runs the checker on (process, type, steps). `a+1` appends 1 to list a; `a=1,2` reads list a
    /// as 1,2.
    fn check(lines: &[(i64, &str, &str)], violation: Option<&str>) {
        let step = |step: &str| match step.split_once('+') {
            Some((k, v)) => json!({ "f": "append", "k": k, "v": v }),
            None => {
                let (k, list) = step.split_once('=').unwrap();
                json!({ "f": "r", "k": k, "v": list.split_terminator(',').collect::<Vec<_>>() })
            }
        };
        let line = |(process, kind, steps): &(i64, &str, &str)| {
            let steps: Value = steps.split_whitespace().map(step).collect();
            format!(r#""process":{process},"type":"{kind}","f":"txn","txn":{steps}"#)
        };
        expect(super::check, &lines.iter().map(line).collect::<Vec<_>>(), violation);
    }

    /// Runs all transactions at the same time.
    fn concurrently(transactions: &[&str], violation: Option<&str>) {
        let begin = (1..).zip(transactions).map(|(process, steps)| (process, "invoke", *steps));
        let end = (1..).zip(transactions).map(|(process, steps)| (process, "ok", *steps));
        check(&begin.chain(end).collect::<Vec<_>>(), violation);
    }

    /// Runs the transactions one after the other.
    fn sequentially(transactions: &[&str], violation: Option<&str>) {
        let lines: Vec<_> =
            transactions.iter().flat_map(|t| [(1, "invoke", *t), (1, "ok", *t)]).collect();
        check(&lines, violation);
    }

    #[test]
    fn serializable_transactions_pass() {
        sequentially(&["a+1", "a+2 b+1", "a=1,2 b=1", "a+3 a=1,2,3"], None);
        concurrently(&["a+1 b=", "b+1 a=1", "a=1 b=1"], None);
    }

    #[test]
    fn g0_write_cycle() {
        concurrently(&["a+1 b+1", "a+2 b+2", "a=1,2", "b=2,1"], Some("G0:"));
    }

    #[test]
    fn g1c_circular_information_flow() {
        concurrently(&["a+1 b=2", "b+2 a=1"], Some("G1c:"));
    }

    #[test]
    fn g_single_lost_update() {
        concurrently(&["a=1 a+2", "a=1 a+3", "a+1", "a=1,2,3"], Some("G-single:"));
    }

    #[test]
    fn g2_write_skew() {
        concurrently(&["a= b+1", "b= a+1", "a=1 b=1"], Some("G2:"));
    }

    #[test]
    fn stale_read() {
        sequentially(&["a+1", "a=", "a=1"], Some("G-single in time:"));
        // No transaction ever read the element.
        sequentially(&["a+1", "a="], Some("G-single in time:"));
        concurrently(&["a+1", "a=", "a=1"], None);
    }

    #[test]
    fn g1a_and_g1b_aborted_and_intermediate_reads() {
        check(
            &[(1, "invoke", "a+1"), (1, "fail", "a+1"), (2, "invoke", "a="), (2, "ok", "a=1")],
            Some("G1a:"),
        );
        concurrently(&["a+1 a+2", "a=1", "a=1,2"], Some("G1b:"));
        concurrently(&["a=7"], Some("never appended"));

        // An operation with an unknown outcome may have been done or not.
        check(
            &[(1, "invoke", "a+1"), (1, "info", "a+1"), (2, "invoke", "a="), (2, "ok", "a=1")],
            None,
        );
        check(
            &[(1, "invoke", "a+1"), (1, "info", "a+1"), (2, "invoke", "a="), (2, "ok", "a=")],
            None,
        );

        // It can't have been done in part (found by the fuzz target `cycles`).
        let half = [
            (1, "invoke", "a+1 b+2"),
            (1, "info", "a+1 b+2"),
            (2, "invoke", "a="),
            (2, "ok", "a=1 b="),
        ];
        check(&half, Some("G-single:"));
    }

    #[test]
    fn contradictory_lists() {
        concurrently(&["a+1", "a+2", "a=1,2", "a=2,1"], Some("not a prefix"));
        concurrently(&["a+1", "a=1,1"], Some("twice"));
        concurrently(&["a+1 a="], Some("its own elements"));
        // Found by the fuzz target `cycles`.
        concurrently(&["a+1 a+2", "a=2,1"], Some("appended first"));
    }

    #[test]
    fn a_transaction_cannot_read_what_it_appends_later() {
        concurrently(&["a=1 a+1"], Some("before it appended"));
        concurrently(&["a+1 a=1,1"], Some("before it appended"));
    }
}
