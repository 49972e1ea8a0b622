//! Compares two responses field by field. It does not know which differences are expected.

use std::fmt::Debug;

/// The maximum number of lines printed for one difference.
const MAX_LINES: usize = 12;

/// Describes what differs, one line for each field. Returns `None` if the values are equal.
pub fn difference<T: Debug + PartialEq>(etcd: &T, ours: &T) -> Option<String> {
    if etcd == ours {
        return None;
    }

    let (left, right) = (format!("{etcd:#?}"), format!("{ours:#?}"));
    let (left, right): (Vec<&str>, Vec<&str>) = (left.lines().collect(), right.lines().collect());

    let head = left.iter().zip(&right).take_while(|(a, b)| a == b).count();
    let max_tail = left.len().min(right.len()) - head;
    let tail = left
        .iter()
        .rev()
        .zip(right.iter().rev())
        .take(max_tail)
        .take_while(|(a, b)| a == b)
        .count();

    let part = |name: &str, lines: &[&str]| {
        let lines = &lines[head..lines.len() - tail];
        let shown_lines: Vec<&str> = lines.iter().take(MAX_LINES).map(|line| line.trim()).collect();
        let more = if lines.len() > MAX_LINES { " …" } else { "" };
        format!("    {name}: {}{more}", shown_lines.join(" "))
    };
    Some(format!("{}\n{}", part("etcd", &left), part("ours", &right)))
}

#[cfg(test)]
mod tests {
    use super::difference;

    #[test]
    fn only_differences_are_shown() {
        let check = |a: Vec<u8>, b: Vec<u8>, expect: Option<&str>| {
            assert_eq!(difference(&a, &b).as_deref(), expect);
        };
        check(vec![1, 2], vec![1, 2], None);
        check(vec![1, 2, 3], vec![1, 7, 3], Some("    etcd: 2,\n    ours: 7,"));
        check(vec![1], vec![1, 2], Some("    etcd: \n    ours: 2,"));
    }
}
