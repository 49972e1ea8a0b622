//! The objects of the Helm chart and of the documentation's manifests.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use test_kit::{build_go, cache_dir, run};

/// A Helm chart.
pub struct Chart {
    dir: PathBuf,
    /// The program in `jepsen/chart-check`.
    program: PathBuf,
}

impl Chart {
    /// The chart of this repository.
    ///
    /// # Errors
    /// The program that renders it can't be built.
    pub fn new(repository: &Path) -> Result<Self, String> {
        let program = cache_dir()?.join("chart-check");
        build_go(&repository.join("jepsen/chart-check"), ".", &program)?;
        Ok(Self { dir: repository.join("raft-kv-server/deploy/chart"), program })
    }

    /// Checks the chart and renders it with these values, for a cluster with the objects
    /// `existing`. The result also contains the objects of `manifests` (YAML).
    ///
    /// # Errors
    /// The chart, the values or the manifests are invalid.
    pub fn render(
        &self,
        values: &Value,
        existing: &[Value],
        manifests: &str,
    ) -> Result<Vec<Value>, String> {
        let request = json!({ "values": values, "existing": existing, "manifests": manifests });
        let mut command = Command::new(&self.program);
        let objects = run(command.arg(&self.dir), request.to_string().as_bytes())?.success()?;
        serde_json::from_str(&objects).map_err(|error| format!("the rendered chart: {error}"))
    }
}

/// The manifests in a page of the documentation, in YAML.
pub fn documented(page: &str) -> String {
    let blocks = page.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.filter(|block| block.contains("apiVersion:")).collect::<Vec<_>>().join("\n---\n")
}

/// Returns the only object of a kind, or the object with this name.
///
/// # Errors
/// There is none.
pub fn find<'a>(objects: &'a [Value], kind: &str, name: Option<&str>) -> Result<&'a Value, String> {
    let is_meant = |object: &&Value| {
        object["kind"] == kind && name.is_none_or(|name| object["metadata"]["name"] == name)
    };
    objects
        .iter()
        .find(is_meant)
        .ok_or_else(|| format!("there is no {kind} {}", name.unwrap_or_default()))
}

pub(super) fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> Result<&str, String> {
    value.as_str().ok_or_else(|| format!("expected a text instead of {value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifests_are_found_in_lists_and_text() {
        let page = "a\n```yaml\n\
                    apiVersion: v1\n\
                    ```\n\
                    b\n```yaml\n\
                    - name: part\n\
                    ```\n\
                    1. c\n   \
                    ```yaml\n   \
                    apiVersion: v2\n   \
                    ```\n\
                    ```\n\
                    raft-kv\n\
                    ```\n";
        assert_eq!(documented(page), "apiVersion: v1\n\n---\n   apiVersion: v2\n   ");
    }
}
