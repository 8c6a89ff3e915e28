//! Adds the metadata of a backup to this cluster.
//!
//! Invariants: no entry of this cluster is replaced; a restore of a prefix changes nothing outside of its target.

use super::{Services, keyspaces};
use crate::state::{Command, IndexDefinition, Keyspace, Response, State, StoredKey, settings};
use rangedb_auth::Change as AuthChange;
use rangedb_host::blocking;
use rangedb_proto::internal::v1::{ImportMetadataRequest, ImportMetadataResponse};
use rangedb_types::FeatureLevel;
use tonic::Status;

/// Leaves room for a suffix in the name of an index.
const NAME_STEM_CHARS_MAX: usize = 48;

pub(super) async fn import(
    services: &Services,
    request: ImportMetadataRequest,
) -> Result<ImportMetadataResponse, Status> {
    services.confirmed_leader_state().await?;
    let source = super::convert::backed_up_state(&request.snapshot)?;
    let Plan { additions, kept } = services.consensus.read(|own| Plan::new(own, &source, &request));
    let mut response = ImportMetadataResponse::default();
    if request.dry_run {
        let mut copy = services.consensus.read(State::clone);
        let try_out =
            move |(name, command): (String, Command)| refusal(&name, &copy.apply(&command).0);
        response.skipped =
            blocking(move || additions.into_iter().filter_map(try_out).collect()).await;
        return Ok(response);
    }
    response.report.extend(kept.iter().map(|name| format!("kept {name} as this cluster has it")));
    for (name, command) in additions {
        if request.return_keyspaces
            && let Command::SetKeyspace(keyspace) = &command
        {
            response.keyspaces.push(keyspaces::to_wire(keyspace));
            continue;
        }
        match refusal(&name, &services.execute(command).await?) {
            Some(why) => response.skipped.push(why),
            None => response.report.push(format!("added {name}")),
        }
    }
    Ok(response)
}

fn refusal(name: &str, answer: &Response) -> Option<String> {
    let Response::Rejected(rejection) = answer else { return None };
    Some(format!("{name}: {rejection}"))
}

/// What a backup has and this cluster lacks. Entries are named as in `the index ...`.
#[derive(Default)]
struct Plan {
    additions: Vec<(String, Command)>,
    /// The entries that both have, in different forms.
    kept: Vec<String>,
}

impl Plan {
    fn new(own: &State, source: &State, request: &ImportMetadataRequest) -> Self {
        let ImportMetadataRequest { prefix, into, with_secrets, .. } = request;
        let moved = |StoredKey(key): &StoredKey| {
            key.strip_prefix(&prefix[..]).map(|rest| StoredKey([&into[..], rest].concat()))
        };
        let (mut plan, is_whole) = (Self::default(), prefix.is_empty() && into.is_empty());
        if is_whole {
            plan.add_settings(own, source);
        }
        for keyspace in source.keyspaces() {
            if let Some(prefix) = moved(&keyspace.prefix) {
                plan.add_keyspace(own, Keyspace { prefix, ..keyspace.clone() });
            }
        }
        for index in source.indexes().map(|index| &index.definition) {
            if let Some(prefix) = moved(&index.prefix) {
                plan.add_index(own, source, IndexDefinition { prefix, ..index.clone() });
            }
        }
        if is_whole && *with_secrets {
            plan.add_users(own, source);
        }
        plan
    }

    fn add_settings(&mut self, own: &State, source: &State) {
        // The regions and clocks of the source say nothing about this cluster.
        let is_local =
            |name: &str| [settings::LEADER_REGION, settings::LEASE_READS].contains(&name);
        let changed = source
            .settings()
            .filter(|it| it.version > 0 && it.value != settings::AUTO && !is_local(&it.name));
        let mut changed: Vec<_> = changed.collect();
        // The merge size must stay below the split size after every single command.
        let split_size = |state: &State| state.bytes_setting(settings::RANGE_SPLIT_SIZE);
        let grows = split_size(source) > split_size(own);
        changed.sort_by_key(|it| (it.name == settings::RANGE_SPLIT_SIZE) != grows);
        for setting in changed {
            let (name, value) = (setting.name, setting.value);
            let shown = format!("the setting `{name}`");
            match own.setting(&name) {
                Some(present) if present.version == 0 => {
                    self.additions
                        .push((shown, Command::SetConfig { name, value, expected_version: 0 }));
                }
                Some(present) if present.value != value => self.kept.push(shown),
                _ => {}
            }
        }
    }

    fn add_keyspace(&mut self, own: &State, keyspace: Keyspace) {
        let name = format!("the key space `{}`", keyspace.prefix.0.escape_ascii());
        let present = own.keyspace(&keyspace.prefix.0);
        if present.is_none() && keyspace.tier.is_some() {
            let (prefix, tier) = (keyspace.prefix.clone(), keyspace.tier);
            self.additions
                .push((format!("the tier of {name}"), Command::SetKeyspaceTier { prefix, tier }));
        }
        // Where a history begins is no rule.
        let rules = |it: &Keyspace| (keyspaces::to_wire(it), it.tier);
        // An earlier attempt may have set the tier, and not the other rules.
        if present.is_none_or(Keyspace::has_only_tier) && !keyspace.has_only_tier() {
            self.additions.push((name, Command::SetKeyspace(keyspace)));
        } else if present.is_some_and(|present| rules(present) != rules(&keyspace)) {
            self.kept.push(name);
        }
    }

    /// The copy of an index gets another name while the original has its own.
    fn add_index(&mut self, own: &State, source: &State, mut index: IndexDefinition) {
        let is_same = |it: &IndexDefinition| it.prefix == index.prefix && it.fields == index.fields;
        if own.indexes().any(|it| is_same(&it.definition)) {
            return;
        }
        let has = |state: &State, name: &str| state.indexes().any(|it| it.definition.name == name);
        if has(own, &index.name) {
            let stem: String = index.name.chars().take(NAME_STEM_CHARS_MAX).collect();
            let is_planned = |name: &str| {
                let mut commands = self.additions.iter().map(|(_, command)| command);
                commands.any(|it| matches!(it, Command::CreateIndex(other) if other.name == name))
            };
            let mut names = (1..u32::MAX).map(|number| format!("{stem}-copy{number}"));
            let free =
                names.find(|name| !has(own, name) && !has(source, name) && !is_planned(name));
            index.name = free.expect("the number of indexes is limited");
        }
        let name = format!("the index `{}` on `{}`", index.name, index.prefix.0.escape_ascii());
        self.additions.push((name, Command::CreateIndex(index)));
    }

    fn add_users(&mut self, own: &State, source: &State) {
        for (name, user) in source.auth().users() {
            let present = own.auth().user(name);
            if present
                .is_some_and(|it| it.password_hash != user.password_hash || it.roles != user.roles)
            {
                self.kept.push(format!("the user `{name}`"));
            }
        }
        let deletions = own.auth().missing_deletions(source.auth()).into_iter();
        let deletions = deletions.filter(|_| own.levels().active >= FeatureLevel::SIXTH);
        for change in deletions.chain(own.auth().imports(source.auth())) {
            let name = match &change {
                AuthChange::PutRole { name, .. } => format!("the role `{name}`"),
                AuthChange::PutUser { name, .. } => format!("the user `{name}`"),
                AuthChange::CreateApiKey { id, .. } => format!("the API key {id}"),
                AuthChange::EndCertificates { name, .. } => {
                    format!("the end of the certificates of a deleted user `{name}`")
                }
                _ => "a record of the users".to_owned(),
            };
            self.additions.push((name, Command::ChangeAuth(change)));
        }
    }
}
