//! `config`: checks and shows the settings of a member.

use raft_kv::serving::NodeConfigExt;
use serde::Serialize;

use crate::args::{ConfigArgs, ConfigCommand, ListenArgs, Settings};
use crate::failure::Failure;
use crate::installed;
use crate::output::Output;
use crate::output::json::{self, Summary};
use crate::output::text::{Text, table};
use crate::settings::{self, SettingValue, Source, invalid_settings};

pub fn run(args: &ConfigArgs, output: &mut Output) -> Result<(), Failure> {
    let (ConfigCommand::Check(given) | ConfigCommand::Show(given)) = &args.command;
    settings::variables::log_unknown();
    let loaded = settings::load(given.config.as_deref())?;
    match args.command {
        ConfigCommand::Check(_) => {
            let mut problems = loaded.check();
            if loaded.file.as_deref().is_some_and(installed::is_service_config) {
                problems.extend(loaded.values.iter().filter_map(unreadable_file));
            }
            if !problems.is_empty() {
                return Err(invalid_settings(&problems));
            }
            let file = loaded.file.as_deref().map(|file| file.display().to_string());
            let text = || match &file {
                Some(file) => format!("valid, including {file}"),
                None => "valid; no configuration file was read".to_owned(),
            };
            output.print(|| CheckJson { valid: true, file: file.as_deref() }, text)
        }
        ConfigCommand::Show(_) => {
            let mut values = loaded.values.clone();
            add_remembered(&mut values, &loaded.valid()?);
            output.print(|| values_json(&values), || values_text(&values))
        }
    }
}

/// Returns a problem if a setting names a file that the service cannot read. The other checks miss
/// this, because an administrator runs them as root.
fn unreadable_file(SettingValue { name, value, .. }: &SettingValue) -> Option<String> {
    if !name.ends_with("-file") {
        return None;
    }

    let path = value.as_ref()?;
    let remedy = format!("run `sudo chown {} {path}`", installed::SERVICE_USER);

    installed::is_unreadable_for_service(path.as_ref())
        .then(|| format!("{name}: the service cannot read {path}; {remedy}"))
}

#[derive(Serialize)]
struct CheckJson<'a> {
    valid: bool,
    file: Option<&'a str>,
}

/// Replaces default values with the values that the member remembers from its last start, and would
/// use.
fn add_remembered(values: &mut [SettingValue], settings: &Settings) {
    let Ok(stored) = raft_kv::config::stored_config(&settings.data_dir) else { return };
    let ListenArgs { listen_addr, etcd_addr, .. } = settings.listen;
    let remembers_addr = stored.remembers_addr(listen_addr);
    let (stored_etcd_addr, advertised) = match stored.client {
        Some((listen, advertised)) => (listen.to_string(), Some(advertised)),
        None => ("off".to_owned(), None),
    };

    let remembered = [
        ("name", Some(stored.name)),
        ("listen-addr", listen_addr.is_none().then(|| stored.listen_addr.to_string())),
        ("advertise-addr", remembers_addr.then_some(stored.advertise_addr)),
        ("etcd-addr", etcd_addr.is_none().then_some(stored_etcd_addr)),
        ("advertise-etcd-addr", if etcd_addr.is_none() { advertised } else { None }),
    ];

    for (name, value) in remembered {
        let unset =
            |setting: &&mut SettingValue| setting.name == name && setting.source == Source::Default;
        if value.as_ref().is_some_and(|value| !value.is_empty())
            && let Some(setting) = values.iter_mut().find(unset)
        {
            setting.value = value;
            setting.source = Source::Remembered;
        }
    }
}

fn values_json(values: &[SettingValue]) -> impl Serialize {
    let settings = values.iter().map(|SettingValue { name, value, source }| Summary::Setting {
        name,
        value: value.as_deref(),
        source: source.as_str(),
    });
    json::list("settings", settings)
}

fn values_text(values: &[SettingValue]) -> Text {
    let row = |setting: &SettingValue| {
        let value = setting.value.clone().unwrap_or_else(|| "-".to_owned());
        [setting.name.clone(), value, setting.source.as_str().to_owned()]
    };
    table(["SETTING", "VALUE", "SOURCE"], values.iter().map(row))
}
