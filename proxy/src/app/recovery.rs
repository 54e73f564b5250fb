//! `atone orphans` and `atone adopt`. They need database connections, so the command-line tool `atone` passes its arguments on to
//! `atone-proxy`, which runs them here.
//!
//! An *orphan* is a branch in a database that the coordinator does not know, for example after the loss of its log. An operator
//! keeps or undoes it. To *adopt* a copy of a database is to give it a new name and *lineage*, the id by which the coordinator
//! tells databases apart. It can then be served beside its original.
//!
//! A `Backend` is the service account's access to one database. A `StoredBranch` is a branch as that database has it. It either
//! has an undo record, or is *prepared*: an XA transaction that the database keeps open until its decision.

use super::embedded::command_line::{
    Confirmation, Invocation, OrphanAction, Recovery, rows_as_json, rows_as_text,
};
use atone_protocol::{TxStatus, Xid};
use atone_proxy_config::{Account, Config, Database};
use atone_proxy_database::Backend;
use atone_proxy_phase_two::orphans::StoredBranch;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    ffi::OsString,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The warning below an orphan's rows. The key that has signed an undo record is kept with its branch at the coordinator, which
/// no longer has that branch.
const UNVERIFIED: &str = "The signatures of these undo records cannot be checked any more, and any account that can write may have \
    inserted one. Read the rows before you undo them.";

/// The branches of one transaction that the coordinator does not know.
struct Orphan<'a> {
    /// The status of the transaction, if the coordinator knows that.
    status: Option<String>,
    branches: Vec<StoredBranch<'a>>,
}

/// Runs the command with these arguments of `atone`.
pub async fn run(arguments: Vec<OsString>) -> Result<()> {
    let invocation = Invocation::parse(arguments)?;
    let config = Config::load(invocation.command.config()?)?;
    let databases = super::discovery::all_sections(&config).await?;
    let mut writable = databases.iter().filter(|database| !database.read_only);
    let mut backends = Vec::new();
    let result = match &invocation.command {
        Recovery::Orphans { action, rows, .. } => {
            for database in writable {
                backends.extend(open(database).await?);
            }
            orphans(&invocation, &config, &backends, action, *rows).await
        }
        Recovery::Adopt { database: name, confirmation, .. } => {
            let database = writable.find(|database| database.name == *name);
            let database =
                database.ok_or_else(|| format!("{} has no writable database '{name}'", config.source()))?;
            backends.push(
                open(database)
                    .await?
                    .ok_or("the database has no schema atone, so a proxy can serve it as it is")?,
            );
            adopt(&config, &backends[0], name, confirmation).await
        }
    };
    for backend in &backends {
        backend.close().await;
    }
    result
}

/// Opens a database under the name that is recorded in its schema `atone`. `None`: no proxy has served it.
async fn open(database: &Database) -> Result<Option<Backend>> {
    // The configuration may give the database another name than it has recorded, as before an `adopt`. So a read-only connection
    // finds that name first.
    let reader = Backend::open(database, Account { read_only: true, ..database.account()? }).await?;
    let stored = reader.stored_name().await;
    reader.close().await;
    let Some(name) = stored? else { return Ok(None) };
    let mut database = database.clone();
    database.name = name;
    Ok(Some(Backend::open(&database, database.account()?).await?))
}

/// Gives a copy its new name and lineage, after a confirmation. It refuses if any cluster serves the copy, or it has
/// prepared branches.
async fn adopt(config: &Config, backend: &Backend, name: &str, confirmation: &Confirmation) -> Result<()> {
    let address = backend.address();
    let old = backend.name();

    // No cluster has an empty id, so this finds any cluster whose proxy serves the database.
    if let Some(cluster) = backend.other_cluster("").await? {
        return Err(format!("a proxy of cluster {cluster} is serving {address}. Check that url names the copy, and stop its proxies").into());
    }
    let branches = StoredBranch::all(backend).await?;
    if branches.iter().any(|branch| branch.is_prepared) {
        return Err("it has prepared branches, whose names depend on its lineage. Finish them with atone orphans first".into());
    }
    println!(
        "The database at {address} is '{old}' with lineage {}. It will be '{name}' with a new lineage.",
        backend.lineage()
    );
    println!("undo records that become orphans (atone orphans list): {}", branches.len());
    println!(
        "undelivered messages that are given up (atone messages list): {}",
        backend.pending_messages().await?
    );

    // `obtain` asks the operator unless `--yes` was given, and logs the action in the audit log. `end` logs its result. The empty
    // argument says that no xid is concerned.
    let audited =
        confirmation.obtain(&config.data_dir, &format!("adopt {old} at {address} as {name}"), "")?;
    audited.end(backend.adopt(name).await)?;
    println!("adopted as '{name}'");
    Ok(())
}

/// Lists the orphans, or shows one and then undoes or keeps it after a confirmation. `rows` is the most rows that are shown of
/// each branch.
async fn orphans(
    invocation: &Invocation,
    config: &Config,
    backends: &[Backend],
    action: &OrphanAction,
    rows: u32,
) -> Result<()> {
    let xid = match action {
        OrphanAction::List => {
            return find(invocation, backends, None).await.map(|all| list(&all, invocation.json));
        }
        OrphanAction::Show { xid } | OrphanAction::Undo { xid, .. } | OrphanAction::Keep { xid, .. } => *xid,
    };
    let orphan = find(invocation, backends, Some(xid)).await?.remove(&xid);
    let orphan = orphan
        .ok_or_else(|| format!("{xid} has no orphaned branch in the databases of {}", config.source()))?;
    show(&orphan, rows, invocation.json).await?;

    // `overwrite` is `None` to keep the branches. For an undo, it says whether changed rows are overwritten.
    let (confirmation, verb, overwrite) = match action {
        OrphanAction::List | OrphanAction::Show { .. } => return Ok(()),
        OrphanAction::Undo { .. } if orphan.status.as_deref() == Some(TxStatus::Committed.as_str()) => {
            return Err(format!("{xid} has committed; use atone orphans keep").into());
        }
        OrphanAction::Undo { confirmation, restore, .. } => (confirmation, "undo", Some(*restore)),
        OrphanAction::Keep { confirmation, .. } => (confirmation, "keep", None),
    };
    let audited = confirmation.obtain(&config.data_dir, &format!("orphans {verb}"), &xid.to_string())?;
    let finish = async {
        for branch in &orphan.branches {
            let name = format!("branch {} on {}", branch.id, branch.backend.name());
            let blocked = match overwrite {
                Some(overwrite) => branch.undo(overwrite).await?,
                None => branch.keep().await.map(|()| None)?,
            };
            if let Some(why) = blocked {
                return Err(format!("{name} is blocked: {why}. Use --restore, or atone orphans keep").into());
            }
            eprintln!("{name}: {}", if overwrite.is_some() { "undone" } else { "kept" });
        }
        Ok(())
    };
    audited.end(finish.await)
}

/// The orphans in these databases by xid, or `only` those of one transaction.
async fn find<'a>(
    invocation: &Invocation,
    backends: &'a [Backend],
    only: Option<Xid>,
) -> Result<BTreeMap<Xid, Orphan<'a>>> {
    let coordinator = invocation.coordinator()?;
    let ours = coordinator.cluster()?;
    let mut orphans = BTreeMap::new();
    for backend in backends {
        if let Some(other) = backend.other_cluster(&ours).await? {
            return Err(format!("a proxy serves '{}' with cluster {other}, but --server is in cluster {ours}. Give the right server, or \
                 restart that proxy if its cluster is lost", backend.name()).into());
        }

        // A stored branch is an orphan unless the coordinator has it among the transaction's unfinished branches (`open`).
        let mut unknown = Vec::new();
        for branch in StoredBranch::all(backend)
            .await?
            .into_iter()
            .filter(|branch| only.is_none_or(|xid| xid == branch.xid))
        {
            match coordinator.transaction(branch.xid)? {
                Some((_, open)) if open.contains(&(backend.name().to_owned(), branch.id)) => {}
                Some((status, _)) => unknown.push((branch, Some(status))),
                None => unknown.push((branch, None)),
            }
        }
        // A branch whose phase two has finished since the first listing is no orphan either. It is gone from a second listing.
        let still_stored: BTreeSet<_> =
            StoredBranch::all(backend).await?.iter().map(|branch| (branch.xid, branch.id)).collect();
        for (branch, status) in
            unknown.into_iter().filter(|(branch, _)| still_stored.contains(&(branch.xid, branch.id)))
        {
            orphans
                .entry(branch.xid)
                .or_insert(Orphan { status, branches: Vec::new() })
                .branches
                .push(branch);
        }
    }
    Ok(orphans)
}

fn list(orphans: &BTreeMap<Xid, Orphan<'_>>, as_json: bool) {
    let lines = orphans.iter().rev().map(|(xid, Orphan { status, branches })| {
        let databases: BTreeSet<&str> = branches.iter().map(|branch| branch.backend.name()).collect();
        (xid.to_string(), status.as_deref().unwrap_or("unknown"), branches.len(), Vec::from_iter(databases))
    });
    if as_json {
        let line = |(xid, status, branches, databases)| json!({"xid": xid, "status": status, "branches": branches, "databases": databases});
        return println!("{:#}", json!({"orphans": Vec::from_iter(lines.map(line))}));
    }
    println!("{:26}  {:12}  BRANCHES  DATABASES", "XID", "STATUS");
    for (xid, status, branches, databases) in lines {
        println!("{xid}  {status:12}  {branches:<8}  {}", databases.join(", "));
    }
}

async fn show(orphan: &Orphan<'_>, rows: u32, as_json: bool) -> Result<()> {
    let mut shown = Vec::new();
    for branch in &orphan.branches {
        let resource = branch.backend.name();
        let id = branch.id;
        match (branch.is_prepared, as_json) {
            (true, true) => {
                shown.push(json!({"branch": id.to_string(), "resource": resource, "status": "prepared"}))
            }
            (true, false) => println!(
                "branch {id} on {resource} is a prepared XA transaction, whose rows cannot be read\n"
            ),
            (false, true) => shown.push(rows_as_json(branch.xid, id, resource, branch.inspect(rows).await?)),
            (false, false) => {
                println!("{}", rows_as_text(branch.xid, id, resource, branch.inspect(rows).await?))
            }
        }
    }
    if as_json {
        println!("{:#}", json!({"branches": shown, "warning": UNVERIFIED}))
    } else {
        println!("{UNVERIFIED}")
    }
    Ok(())
}
