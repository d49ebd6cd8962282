//! Random sequences of writes, trims, removals, backups, damage, kills, prunes and restores, against a model: every
//! backup that is listed as whole restores exactly.
//!
//! `FELIX_BACKUP_SEED`, `FELIX_BACKUP_SEEDS` and `FELIX_BACKUP_STEPS` choose other or longer runs. A seed fixes the
//! steps, but not the moments at which retention trims and commands are killed.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;

use serde_json::{Value, json};

use super::{Backups, bounds, flip, payloads};
use crate::etcd::harness::start;
use crate::manage::Operator;
use crate::support::brokers::Brokers;
use crate::support::client::{blob, call};
use crate::support::command::run;
use crate::support::faults::{Random, number};
use crate::support::replica_set::client;
use crate::support::{PATIENCE, within};

/// Retention trims this stream all the time.
const BRIEF: &str = "stream/t1/default/brief";
const NAMES: [&str; 3] = ["stream/t1/default/kept", BRIEF, "cache/t1/default/values"];
const KEYS: usize = 3;

/// One use of a name.
#[derive(Debug, Clone, Default)]
struct Content {
    /// All that was written. In a cache, the nth value went to the key n modulo `KEYS`.
    written: Vec<String>,
    first_offset: u64,
    /// Retention may have trimmed the records below this offset.
    trimmed_below: u64,
}

type Contents = BTreeMap<&'static str, Content>;

struct Model {
    brokers: Brokers,
    backups: Backups,
    live: Contents,
    /// By backup: whether it is of everything, and what it must hold.
    saved: BTreeMap<String, (bool, Contents)>,
    /// A file was changed that no command may have read since, so the list cannot know of it.
    has_hidden_damage: bool,
    restores: usize,
}

fn short(name: &str) -> &str {
    name.rsplit('/').next().unwrap()
}

fn is_cache(name: &str) -> bool {
    name.starts_with("cache")
}

impl Model {
    async fn step(&mut self, random: &mut Random, step: u64) {
        let (name, draw, delay) = (
            random.pick(&NAMES),
            random.below(1 << 20) as usize,
            random.span(0, 150),
        );
        let action = random.pick(&[
            "write",
            "write",
            "write",
            "write",
            "all",
            "all",
            "some",
            "trim",
            "remove",
            "damage",
            "interrupt",
            "prune",
            "restore",
        ]);
        eprintln!("step {step}: {action} {name}");
        match action {
            "write" | "some" | "remove" if !self.live.contains_key(name) => self.create(name).await,
            "write" => self.write(name, step, 1 + draw % 4).await,
            "all" | "some" => {
                let only = (action == "some").then_some(name);
                let id = self
                    .backups
                    .create(&only.map_or(String::new(), |it| format!(" {it}")));
                self.backups.run(&format!("verify --backup {id}"));
                self.note_backups(only).await;
            }
            "trim" if self.live.contains_key(BRIEF) => {
                within(PATIENCE, "a trim", async {
                    while !bounds(&self.brokers, short(BRIEF)).await.is_empty() {}
                })
                .await
            }
            "remove" => {
                Operator::of(&self.brokers).change(&format!("remove {name} --now"));
                self.live.remove(name);
            }
            "damage" => self.damage(draw),
            "interrupt" => {
                self.kill_after(
                    ["create --rate 5KB", "create", "prune --keep 2 --yes"][draw % 3],
                    delay,
                );
                self.note_backups(None).await;
            }
            "prune" => self.prune(1 + draw % 3),
            "restore" => {
                let whole = self.whole();
                if let Some(id) = whole.iter().nth(draw % whole.len().max(1)) {
                    self.restore(id, draw, Some(delay)).await;
                }
            }
            _ => {}
        }
    }

    async fn create(&mut self, name: &'static str) {
        let flags = if name == BRIEF {
            " --retention-age 2s"
        } else {
            ""
        };
        Operator::of(&self.brokers).change(&format!("create {name}{flags}"));
        let first_offset = if is_cache(name) {
            0
        } else {
            bounds(&self.brokers, short(name)).await.end
        };
        self.live.insert(
            name,
            Content {
                first_offset,
                trimmed_below: first_offset,
                written: Vec::new(),
            },
        );
    }

    async fn write(&mut self, name: &str, step: u64, count: usize) {
        let ((_client, mut s), content) = (
            client(&self.brokers, 0).await,
            self.live.get_mut(name).unwrap(),
        );
        for value in (0..count).map(|it| format!("{step}.{it}")) {
            let key = (content.written.len() % KEYS).to_string();
            match is_cache(name) {
                true => {
                    _ = call(
                        &mut s,
                        short(name),
                        json!({"type": "cache_put", "key": key, "value": blob(&value)}),
                    )
                    .await
                }
                false => _ = s.must_publish(short(name), &value).await,
            }
            content.written.push(value);
        }
    }

    fn kill_after(&self, line: &str, delay: std::time::Duration) {
        let mut child = self
            .backups
            .command(line)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        std::thread::sleep(delay);
        child.kill().and(child.wait()).unwrap();
    }

    fn listed(&self) -> BTreeMap<String, Value> {
        let list = self.backups.run("list");
        let backups = list["backups"].as_array().unwrap().iter();
        backups
            .map(|it| (it["id"].as_str().unwrap().into(), it["state"].clone()))
            .collect()
    }

    /// Enters the backup that has just been made, if any.
    async fn note_backups(&mut self, only: Option<&str>) {
        if let Some(content) = self.live.get_mut(BRIEF) {
            content.trimmed_below = bounds(&self.brokers, short(BRIEF)).await.start;
        }
        let mut contents = self.live.clone();
        contents.retain(|name, _| only.is_none_or(|it| it == *name));
        for id in self.listed().into_keys() {
            self.saved
                .entry(id)
                .or_insert((only.is_none(), contents.clone()));
        }
    }

    fn damage(&mut self, draw: usize) {
        let files = self.backups.files("blocks");
        let Some(path) = files.get(draw / 3 % files.len().max(1)) else {
            return;
        };
        match draw % 3 {
            0 => std::fs::remove_file(path).unwrap(),
            1 => std::fs::write(path, "cut short").unwrap(),
            _ => {
                flip(path);
                self.has_hidden_damage = true;
            }
        }
    }

    fn whole(&mut self) -> BTreeSet<String> {
        if std::mem::take(&mut self.has_hidden_damage) {
            run(&mut self.backups.command("verify"), PATIENCE);
        }
        self.listed()
            .into_iter()
            .filter(|it| it.1 == "whole")
            .map(|it| it.0)
            .collect()
    }

    fn prune(&mut self, keep: usize) {
        let before = self.whole();
        self.backups.run(&format!("prune --keep {keep} --yes"));
        let (after, listed) = (self.whole(), self.listed());
        assert!(
            before
                .iter()
                .all(|it| after.contains(it) || !listed.contains_key(it)),
            "prune has damaged a backup"
        );
        let of_everything = |id: &&String| self.saved[*id].0;
        let newest = before.iter().rev().filter(of_everything).take(keep);
        assert!(
            newest.eq(after.iter().rev().filter(of_everything)),
            "{before:?} became {after:?}"
        );
    }

    async fn restore(&mut self, id: &str, draw: usize, kill_after: Option<std::time::Duration>) {
        for (name, content) in self.saved[id].1.clone() {
            self.restores += 1;
            let (copy, flag) = (
                format!("{name}-{}", self.restores),
                [" --keep-offsets", ""][draw / 7 % 2],
            );
            let line = format!("restore {name} --as {copy} --backup {id} --retention-age 0s{flag}");
            kill_after.inspect(|it| self.kill_after(&line, *it));
            let report = self.backups.run(&line);
            if is_cache(name) {
                let (_client, mut s) = client(&self.brokers, 0).await;
                for key in 0..KEYS {
                    let found = call(
                        &mut s,
                        short(&copy),
                        json!({"type": "cache_get", "key": key.to_string()}),
                    )
                    .await;
                    let last = content.written.iter().skip(key).step_by(KEYS).next_back();
                    assert_eq!(found["value"], json!(last.map(|it| blob(it))), "{line}");
                }
                continue;
            }
            let shift = report["names"][0]["offset_shift"].as_u64().unwrap();
            let start = bounds(&self.brokers, short(&copy)).await.start - shift;
            assert!(
                (content.first_offset..=content.trimmed_below).contains(&start),
                "{line}: {start} {content:?}"
            );
            let expected = &content.written[(start - content.first_offset) as usize..];
            assert_eq!(
                payloads(&self.brokers, short(&copy)).await,
                expected,
                "{line}"
            );
        }
    }
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_backup_that_is_listed_as_whole_restores_exactly() {
    let first = number("FELIX_BACKUP_SEED", 1);
    for seed in first..first + number("FELIX_BACKUP_SEEDS", 1) {
        let brokers = start(1, |_| {});
        eprintln!("FELIX_BACKUP_SEED={seed}");
        let mut model = Model {
            backups: Backups::of(&brokers),
            brokers,
            live: Contents::new(),
            saved: BTreeMap::new(),
            has_hidden_damage: false,
            restores: 0,
        };
        for name in NAMES {
            model.create(name).await;
            model.write(name, 0, 2).await;
        }
        model.backups.create("");
        model.note_backups(None).await;
        let mut random = Random(seed);
        for step in 1..=number("FELIX_BACKUP_STEPS", 40) {
            model.step(&mut random, step).await;
        }
        let last = model.backups.create("");
        model.note_backups(None).await;
        let whole = model.whole();
        assert!(whole.contains(&last));
        for id in whole {
            model.restore(&id, random.below(14) as usize, None).await;
        }
        eprintln!("{} backups, {} restores", model.saved.len(), model.restores);
    }
}
