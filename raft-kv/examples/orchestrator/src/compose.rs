//! Reads the services of a Compose file. Shows that a spec may have any format that the
//! orchestrator chooses: serde reads the options into the types that are stored.
//!
//! Options that the example does not support are ignored with a warning. Unsupported values of
//! other options are rejected.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use serde_yaml_ng::Value as Yaml;

use crate::variables::Variables;

/// The maximum number of replicas of a service. This limits how much work a single line of a file
/// can cause.
const MAX_REPLICAS: u64 = 10_000;

/// A Compose file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Project {
    pub name: String,
    pub services: BTreeMap<String, Service>,
    /// The warnings that the user should see before the deployment.
    #[serde(skip)]
    pub warnings: Vec<String>,
}

/// The desired state of a service, stored as the spec of its object.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Service {
    pub project: String,
    /// The program that each task runs. Tasks that run a different program are replaced.
    pub run: Run,
    pub deploy: Deploy,
    /// The rollback point that was created before the last deployment that changed the service.
    pub point: String,
}

/// The spec of a task: a program with its arguments and its environment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Run {
    pub command: Vec<String>,
    pub environment: BTreeMap<String, String>,
}

/// The supported options of a service.
#[derive(Deserialize)]
struct Options {
    #[serde(default, deserialize_with = "words")]
    entrypoint: Vec<String>,
    #[serde(default, deserialize_with = "words")]
    command: Vec<String>,
    /// A variable without a value takes its value from the environment in which the file is read.
    #[serde(default, deserialize_with = "environment")]
    environment: BTreeMap<String, Option<String>>,
    #[serde(default)]
    deploy: Deploy,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Deploy {
    mode: Mode,
    #[serde(deserialize_with = "number")]
    pub replicas: u64,
    pub placement: Placement,
    pub restart_policy: RestartPolicy,
    pub update_config: UpdateConfig,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Mode {
    #[default]
    Replicated,
    /// One task on each matching node. As in SwarmKit, all of these tasks are in slot 0.
    Global,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    /// A node must satisfy all of these constraints.
    pub constraints: Vec<Constraint>,
}

/// `subject == value` or `subject != value`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Constraint {
    pub subject: String,
    pub equal: bool,
    pub value: String,
}

/// Whether and when a task is restarted after it has ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct RestartPolicy {
    pub condition: Condition,
    #[serde(with = "humantime_serde")]
    pub delay: Duration,
    /// The number of restarts after a failure, for each slot and spec. `None` means no limit.
    #[serde(deserialize_with = "number", skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Condition {
    None,
    OnFailure,
    Any,
}

/// How tasks are replaced after their spec has changed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateConfig {
    pub order: Order,
    /// The number of slots that are updated at the same time; 0 means all.
    #[serde(deserialize_with = "number")]
    pub parallelism: usize,
    /// The pause before the next slot is updated.
    #[serde(with = "humantime_serde")]
    pub delay: Duration,
    pub failure_action: FailureAction,
    /// An update has failed if its task fails within this time after its creation.
    #[serde(with = "humantime_serde")]
    pub monitor: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Order {
    StopFirst,
    StartFirst,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureAction {
    Pause,
    Continue,
    Rollback,
}

// The default values of Docker Swarm.

impl Default for Deploy {
    fn default() -> Self {
        let restart_policy = RestartPolicy::default();
        let update_config = UpdateConfig::default();
        Self {
            mode: Mode::Replicated,
            replicas: 1,
            placement: Placement::default(),
            restart_policy,
            update_config,
        }
    }
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self { condition: Condition::Any, delay: Duration::from_secs(5), max_attempts: None }
    }
}

impl Default for UpdateConfig {
    fn default() -> Self {
        let order = Order::StopFirst;
        let failure_action = FailureAction::Pause;
        let delay = Duration::ZERO;
        let monitor = Duration::from_secs(5);
        Self { order, parallelism: 1, delay, failure_action, monitor }
    }
}

/// Reads a Compose file.
pub fn read(path: &str) -> Result<Project, String> {
    let absolute = std::path::absolute(path).map_err(|error| error.to_string())?;
    let mut variables = Variables::read(absolute.parent().unwrap_or(&absolute))?;
    let text = fs::read_to_string(path).map_err(|error| error.to_string())?;
    let mut project = parse(&text, &mut variables)?;

    if project.name.is_empty() {
        project.name = default_name(&absolute);
    }
    for warning in &mut project.warnings {
        *warning = format!("{path}: {warning}");
    }
    Ok(project)
}

/// Parses a Compose file. If the file does not name its project, the project's name is empty.
pub fn parse(text: &str, variables: &mut Variables) -> Result<Project, String> {
    #[derive(Deserialize)]
    struct File {
        #[serde(default)]
        name: String,
        services: BTreeMap<String, Options>,
    }

    let mut yaml = serde_yaml_ng::from_str(text).map_err(|error| error.to_string())?;
    merge(&mut yaml).map_err(|error| error.to_string())?;
    variables.replace_all(&mut yaml)?;

    let mut warnings = Vec::new();
    let mut ignored = |path: serde_ignored::Path<'_>| match &path {
        // Extensions are meant to be ignored.
        serde_ignored::Path::Map { key, .. } if key.starts_with("x-") => {}
        _ => warnings.push(format!("{path} is not supported and is ignored")),
    };
    let known = serde_ignored::Deserializer::new(yaml, &mut ignored);
    let file: File = serde_path_to_error::deserialize(known).map_err(|error| error.to_string())?;

    if !file.name.is_empty() {
        project_name(&file.name)?;
    }

    let service = |(name, options): (String, Options)| match options.into_service(variables) {
        Ok(service) => Ok((name, service)),
        Err(why) => Err(format!("services.{name}: {why}")),
    };
    let services = file.services.into_iter().map(service).collect::<Result<_, _>>()?;

    let unset =
        variables.missing.iter().map(|name| format!("the variable {name} is not set; it is empty"));
    warnings.extend(unset);

    Ok(Project { name: file.name, services, warnings })
}

/// Resolves YAML's merge keys (`<<`). The innermost mappings are resolved first, because a merged
/// mapping can contain a merge key of its own.
fn merge(yaml: &mut Yaml) -> Result<(), serde_yaml_ng::Error> {
    match yaml {
        Yaml::Sequence(items) => items.iter_mut().try_for_each(merge)?,
        Yaml::Mapping(pairs) => pairs.values_mut().try_for_each(merge)?,
        _ => {}
    }
    yaml.apply_merge()
}

/// Checks the name of a project by the rules of Compose.
pub fn project_name(name: &str) -> Result<String, String> {
    let starts_correctly = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if !starts_correctly || !name.chars().all(is_allowed_in_names) {
        return Err(format!("{name:?} is not a valid project name; use a-z, 0-9, _ and -"));
    }
    Ok(name.to_owned())
}

fn is_allowed_in_names(symbol: char) -> bool {
    matches!(symbol, 'a'..='z' | '0'..='9' | '_' | '-')
}

/// Derives a project's name from the directory of its file. Unless the file has a standard name
/// such as `compose.yaml`, the file's name is appended, because a directory can contain several
/// files.
fn default_name(path: &Path) -> String {
    let text = |part: Option<&OsStr>| part.unwrap_or_default().to_string_lossy().to_lowercase();
    let dir = text(path.parent().and_then(Path::file_name));
    let file = text(path.file_stem());
    let name = if ["compose", "docker-compose"].contains(&file.as_str()) {
        dir
    } else {
        format!("{dir}-{file}")
    };

    let name: String = name.chars().filter(|symbol| is_allowed_in_names(*symbol)).collect();
    match name.trim_start_matches(['_', '-']) {
        "" => "default".to_owned(),
        name => name.to_owned(),
    }
}

impl Options {
    fn into_service(self, variables: &Variables) -> Result<Service, String> {
        let command = [self.entrypoint, self.command].concat();
        if command.is_empty() {
            return Err("command or entrypoint is required, because there are no images".to_owned());
        }

        let value = |(name, value): (String, Option<String>)| {
            let value = value.or_else(|| variables.values.get(&name).cloned())?;
            Some((name, value))
        };
        let run =
            Run { command, environment: self.environment.into_iter().filter_map(value).collect() };

        let replicas = if self.deploy.mode == Mode::Global { 0 } else { self.deploy.replicas };
        Service { project: String::new(), run, deploy: self.deploy, point: String::new() }
            .scaled(replicas)
    }
}

impl Service {
    /// Whether the service has one task on each matching node.
    pub fn is_global(&self) -> bool {
        self.deploy.mode == Mode::Global
    }

    /// Whether tasks of the service can be in this slot.
    pub fn has_slot(&self, slot: u64) -> bool {
        if self.is_global() { slot == 0 } else { (1..=self.deploy.replicas).contains(&slot) }
    }

    /// Returns the service with a different number of tasks.
    pub fn scaled(mut self, replicas: u64) -> Result<Self, String> {
        if self.is_global() && replicas > 0 {
            return Err("a global service has one task on each node, and cannot be scaled".into());
        }
        if replicas > MAX_REPLICAS {
            return Err(format!("{replicas} replicas are too many; the limit is {MAX_REPLICAS}"));
        }
        self.deploy.replicas = replicas;
        Ok(self)
    }
}

/// Reads a command. As in Compose, a string is split into words, and no shell runs it.
fn words<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "it must be a string or a list of strings")]
    enum Words {
        List(Vec<String>),
        Line(String),
    }

    match Words::deserialize(from)? {
        Words::List(words) => Ok(words),
        Words::Line(line) => {
            shlex::split(&line).ok_or_else(|| Error::custom("a quote is not closed"))
        }
    }
}

/// Reads a number. A string is accepted too, because replacing a variable always yields a string.
fn number<'de, D: Deserializer<'de>, T: TryFrom<u64, Error: Display>>(
    from: D,
) -> Result<T, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "it must be a number")]
    enum Number {
        Plain(u64),
        Text(String),
    }

    let number = match Number::deserialize(from)? {
        Number::Plain(number) => number,
        Number::Text(text) => text.parse().map_err(D::Error::custom)?,
    };
    T::try_from(number).map_err(Error::custom)
}

/// Reads environment variables, which Compose accepts as either a mapping or a list.
fn environment<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<BTreeMap<String, Option<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "it must be a mapping, or a list of NAME=VALUE")]
    enum Pairs {
        Map(BTreeMap<String, Value>),
        List(Vec<String>),
    }

    let text = |value| match value {
        Value::Null => None,
        Value::String(text) => Some(text),
        other => Some(other.to_string()),
    };
    let pair = |line: String| match line.split_once('=') {
        Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
        None => (line, None),
    };

    Ok(match Pairs::deserialize(from)? {
        Pairs::Map(map) => map.into_iter().map(|(name, value)| (name, text(value))).collect(),
        Pairs::List(lines) => lines.into_iter().map(pair).collect(),
    })
}

impl TryFrom<String> for Constraint {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_known = |subject: &str| {
            ["node.role", "node.hostname", "node.id"].contains(&subject)
                || subject.starts_with("node.labels.")
        };
        let pair =
            |sign| text.split_once(sign).map(|(subject, value)| (subject.trim(), value.trim()));

        match (pair("=="), pair("!=")) {
            (Some((subject, value)), _) | (None, Some((subject, value)))
                if is_known(subject) && !value.is_empty() =>
            {
                let equal = pair("==").is_some();
                Ok(Self { subject: subject.to_owned(), equal, value: value.to_owned() })
            }
            _ => Err(format!(
                "constraint {text:?}: write node.labels.NAME, node.role, node.hostname or node.id, \
                 == or !=, and a value"
            )),
        }
    }
}

impl From<Constraint> for String {
    fn from(from: Constraint) -> Self {
        format!("{} {} {}", from.subject, if from.equal { "==" } else { "!=" }, from.value)
    }
}

#[cfg(test)]
mod tests;
