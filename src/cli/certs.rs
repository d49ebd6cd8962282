//! `certs`: a development authority, broker certificates and a tenant signing key.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_protocol::ids::NodeId;
use felix_uring_server::local_cluster::{Authority, PkiError, open_or_create_signing_key};
use serde_json::json;

use crate::status::items;

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    # An authority and certificates for three brokers\n  \
    felix-uring certs --dir pki --node node-1 --node node-2 --node node-3\n\n  \
    # One more broker, which gets the names that the others share\n  \
    felix-uring certs --dir pki --node node-4\n\n  \
    # A broker that clients reach under a name and an address of its own\n  \
    felix-uring certs --dir pki --node node-1 --name broker.example --name 10.0.0.7\n\n  \
    # A signing key for tokens, and the public half for the catalog\n  \
    felix-uring certs --dir pki --signing-key k1 --json\n\n\
    Keys are written with mode 0600. What exists in the directory (authority, signing key) is\n\
    used again; broker certificates are made anew. Keep ca-key.pem and signing keys off the brokers.")]
pub(super) struct CertsArgs {
    /// Directory for everything; made if it does not exist
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Node id to make certificates for, in DIR/NODE; may be repeated
    #[arg(long = "node", value_name = "NODE")]
    nodes: Vec<String>,
    /// Another DNS name or address for the client certificates; may be repeated [default: those that the broker has in
    /// DIR already, and those that most other brokers there have]
    #[arg(long = "name", value_name = "NAME")]
    names: Vec<String>,
    /// Make an Ed25519 signing key with this key id, as DIR/KID.pem and DIR/KID.jwks.json
    #[arg(long, value_name = "KID")]
    signing_key: Option<String>,
    /// Days the broker certificates are valid
    #[arg(long, default_value_t = 365, value_name = "DAYS", value_parser = |text: &str| felix_uring_protocol::units::time_flag(86_400_000, 3650)(text).map(|days| days as u32))]
    days: u32,
    /// Print one JSON object with the paths
    #[arg(long)]
    json: bool,
}

/// Makes what was asked for and prints where it is.
pub(super) fn run(args: &CertsArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let node_ids = args
        .nodes
        .iter()
        .map(|text| NodeId::new(text).map_err(CommandError::usage))
        .collect::<Result<Vec<_>, _>>()?;
    let authority = Authority::open_or_create(&args.dir, args.days).map_err(pki_error)?;
    let mut nodes = Vec::new();
    let mut others = authority.given_names().map_err(pki_error)?;
    let earlier = Vec::from_iter(node_ids.iter().map(|node| others.remove(node.as_str())));
    for (node, earlier) in node_ids.iter().zip(earlier) {
        let names = choose_names(args, node, earlier.unwrap_or_default(), &others);
        let files = authority
            .issue_node(&args.dir.join(node.as_str()), node, &names)
            .map_err(pki_error)?;
        nodes.push(json!({
            "node_id": node.as_str(),
            "names": names,
            "client_cert": files.client_cert,
            "client_key": files.client_key,
            "peer_cert": files.peer_cert,
            "peer_key": files.peer_key,
        }));
    }
    let mut report = json!({ "ca": authority.ca_path(), "nodes": nodes });
    if let Some(kid) = &args.signing_key {
        let (key, jwks) = signing_key(args, kid)?;
        report["signing_key"] = json!(key);
        report["jwks"] = json!(jwks);
    }
    if args.json {
        writeln!(out, "{report}").map_err(output_error)?;
    } else {
        print_text(&report, out).map_err(output_error)?;
    }
    Ok(Exit::Done)
}

/// The names for a broker's certificate beside the usual ones. Clients verify one name at every broker, so an added or
/// renewed certificate must not lose it by default. `others` has the names of the brokers that keep their certificates.
fn choose_names(
    args: &CertsArgs,
    node: &NodeId,
    earlier: Vec<String>,
    others: &BTreeMap<String, Vec<String>>,
) -> Vec<String> {
    let mut counts = BTreeMap::<&String, usize>::new();
    for name in others.values().flatten() {
        *counts.entry(name).or_default() += 1;
    }
    counts.retain(|_, count| 2 * *count > others.len());
    if args.names.is_empty() {
        counts.retain(|name, _| !earlier.contains(name));
        let shared = counts.into_keys().cloned();
        return earlier.into_iter().chain(shared).collect();
    }
    for (name, count) in counts {
        // The name of a single other broker may be its own.
        if count > 1 && !args.names.contains(name) {
            tracing::warn!(
                "the certificate of {node} lacks {name}, which {count} other brokers have; if clients verify that name, add --name {name}"
            );
        }
    }
    args.names.clone()
}

fn signing_key(args: &CertsArgs, kid: &str) -> Result<(PathBuf, PathBuf), CommandError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    if kid.is_empty() || !kid.chars().all(plain) {
        return Err(CommandError::usage(format!(
            "key id {kid:?} would not make a file name; use letters, digits, '-' and '_'"
        )));
    }
    let key_path = args.dir.join(format!("{kid}.pem"));
    let key = open_or_create_signing_key(&key_path).map_err(pki_error)?;
    let jwks_path = args.dir.join(format!("{kid}.jwks.json"));
    std::fs::write(&jwks_path, key.to_jwks(kid))
        .map_err(|e| CommandError::failed(format!("{}: {e}", jwks_path.display())))?;
    Ok((key_path, jwks_path))
}

fn print_text(report: &serde_json::Value, out: &mut dyn Write) -> std::io::Result<()> {
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_string();
    writeln!(out, "CA            {}", text(&report["ca"]))?;
    for node in items(&report["nodes"]) {
        writeln!(out, "{}", text(&node["node_id"]))?;
        for key in ["client_cert", "client_key", "peer_cert", "peer_key"] {
            writeln!(out, "  {key:<12}{}", text(&node[key]))?;
        }
        let names = Vec::from_iter(items(&node["names"]).iter().map(text));
        if !names.is_empty() {
            writeln!(out, "  {:<12}{}", "names", names.join(", "))?;
        }
    }
    for key in ["signing_key", "jwks"] {
        if let Some(path) = report.get(key) {
            writeln!(out, "{key:<14}{}", text(path))?;
        }
    }
    Ok(())
}

pub(super) fn pki_error(error: PkiError) -> CommandError {
    match error {
        PkiError::Unusable { .. } => CommandError::usage(error),
        PkiError::File { .. } | PkiError::Generate(_) | PkiError::Random(_) => {
            CommandError::failed(error)
        }
    }
}
