//! Tests the Helm chart without a cluster. Helm renders it, and the Kubernetes schema validates
//! every field. The test then checks the rules that the schema cannot express.

use efc_e2e::{program, tool};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

fn chart() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../k8s/chart")
}

pub(crate) fn python(name: &str) -> PathBuf {
    efc_testkit::venv::program(name).expect("`./run setup` installs it")
}

fn helm(args: &[&str]) -> Output {
    Command::new(tool("helm")).args(args).output().expect("helm")
}

/// Checks every field against Kubernetes' own schema.
fn validate(file: &Path) {
    let out = Command::new(python("kubernetes-validate")).args(["--strict", "-k", "1.37.0"]).arg(file).output();
    let out = out.expect("run");
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&[out.stdout, out.stderr].concat()));
}

/// Renders the chart with the given `--set` values, validates it and returns the manifests.
pub(crate) fn rendered(values: &[&str]) -> Vec<Value> {
    let chart = chart();
    let mut args =
        vec!["template", "t", chart.to_str().expect("utf8"), "--namespace", "efc", "--kube-version", "1.37.0"];
    values.iter().for_each(|v| args.extend(["--set", v]));
    let out = helm(&args);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let dir = efc_testkit::scratch("chart").expect("dir");
    let file = dir.path().join("all.yaml");
    std::fs::write(&file, &out.stdout).expect("write");
    validate(&file);
    let to_json = "import json, sys, yaml; print(json.dumps([d for d in yaml.safe_load_all(open(sys.argv[1])) if d]))";
    let json = Command::new(python("python")).args(["-c", to_json]).arg(&file).stderr(Stdio::inherit()).output();
    serde_json::from_slice(&json.expect("run").stdout).expect("json")
}

fn list<'a>(of: &'a Value, name: &str) -> &'a [Value] {
    of[name].as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().expect("text")
}

/// Checks that `efc` supports every option that a container passes to it.
fn check_arguments(container: &Value) {
    let words = list(container, "command").iter().chain(list(container, "args")).map(text);
    let words: Vec<&str> =
        words.flat_map(str::split_whitespace).skip_while(|w| matches!(*w, "sh" | "-c" | "exec" | "efc")).collect();
    let command: Vec<&str> = words.iter().copied().take_while(|w| !w.starts_with('-')).collect();
    let help = Command::new(program("efc").expect("program")).args(&command).arg("--help").output().expect("run");
    assert!(help.status.success(), "{command:?}");
    let help = String::from_utf8_lossy(&help.stdout).into_owned();
    for option in words.iter().filter(|w| w.starts_with("--")) {
        let name = option.split('=').next().expect("a name");
        assert!(help.split_whitespace().any(|word| word == name), "efc {command:?} has no {name}");
    }
}

#[test]
fn the_chart_renders_valid_manifests() {
    let lint = helm(&["lint", "--strict", chart().to_str().expect("utf8")]);
    assert!(lint.status.success(), "{}", String::from_utf8_lossy(&lint.stdout));
    let usual = rendered(&[]);
    let claims = "claims.source=s3://b/claims,claims.secret=key,claims.options=endpoint=http://h:1";
    let other = rendered(&[
        "masters.replicas=1,masters.storageClass=ssd",
        "kubeletDir=/k",
        "workers.autoscaling.enabled=true,workers.bandwidth=1GiB,workers.nodeSelector.pool=cache",
        "networkPolicy=false",
        "sidecars.webhook=true",
        "backup.to=s3://b/backups,backup.secret=key,backup.options=endpoint=http://h:1",
        "workloadIdentity.awsEndpoint=http://h:1,workloadIdentity.oidcProviderArn=acs:ram::1:oidc-provider/p",
        "syncs.a.schedule=@daily,syncs.a.args={dataset://a,--mirror},syncs.a.secrets={x,y},syncs.a.envSecret=z",
        "gateway.replicas=2,gateway.tlsSecret=tls,gateway.keysSecret=keys,gateway.options=rw,gateway.envSecret=z",
        claims,
    ]);
    for manifest in usual.iter().chain(&other) {
        let pod = &manifest["spec"].get("jobTemplate").unwrap_or(manifest)["spec"]["template"]["spec"];
        for container in list(pod, "containers") {
            if text(&container["image"]).starts_with("efc.io/efc:") {
                check_arguments(container);
            }
            let rights = &container["securityContext"];
            assert_eq!(rights["readOnlyRootFilesystem"], true, "{container}");
            // The API server allows bidirectional propagation only in privileged containers, but
            // the schema does not enforce that.
            let passes_on = list(container, "volumeMounts").iter().any(|m| m["mountPropagation"] == "Bidirectional");
            assert_eq!(passes_on, rights["privileged"] == true, "{container}");
            for mount in list(container, "volumeMounts") {
                let volumes = list(pod, "volumes").iter().chain(list(&manifest["spec"], "volumeClaimTemplates"));
                let mut names = volumes.map(|v| v.get("name").unwrap_or(&v["metadata"]["name"]));
                assert!(names.any(|n| *n == mount["name"]), "{mount} has no volume");
            }
        }
    }
    let examples = std::fs::read_dir(chart().join("../examples")).expect("examples");
    examples.for_each(|e| validate(&e.expect("entry").path()));
    validate(&chart().join("../fluid/operator.yaml"));
    let count = |kind: &str| usual.iter().filter(|m| m["kind"] == kind).count();
    assert_eq!(["DaemonSet", "StatefulSet", "Deployment", "CSIDriver", "StorageClass"].map(count), [3, 1, 2, 1, 0]);
    assert!(usual.iter().any(|m| m["kind"] == "CSIDriver" && m["spec"]["requiresRepublish"] == true));
    let scaler = &other.iter().find(|m| m["kind"] == "HorizontalPodAutoscaler").expect("an autoscaler")["spec"];
    let is_target = |m: &&Value| m["kind"] == "Deployment" && m["metadata"]["name"] == scaler["scaleTargetRef"]["name"];
    let scaled = &other.iter().find(is_target).expect("its target")["spec"]["template"]["spec"];
    assert!(scaled["nodeSelector"]["pool"] == "cache" && scaled["containers"][0]["lifecycle"].is_null(), "{scaled}");
    let metric = text(&scaler["metrics"][0]["pods"]["metric"]["name"]);
    assert!(efc_common::metrics::TABLE.iter().any(|known| known.name == metric), "{metric}");
    let classes: Vec<&Value> = other.iter().filter(|m| m["kind"] == "StorageClass").collect();
    let secret = "csi.storage.k8s.io/node-publish-secret-name";
    assert!(classes.len() == 3 && classes.iter().all(|c| c["parameters"][secret] == "key"), "{classes:?}");
    let chart = chart();
    for (values, word) in [("workers.memroy=1GiB", "memroy"), ("gateway.replicas=1,gateway.noTls=true", "keysSecret")] {
        let wrong = helm(&["template", "t", chart.to_str().expect("utf8"), "--set", values]);
        assert!(!wrong.status.success() && String::from_utf8_lossy(&wrong.stderr).contains(word));
    }
}

/// What the chart's accounts may do. Think twice before adding to this: creating a pod, a token or
/// a certificate, or running a command in a pod, all lead to the Secrets of the namespace.
const HARMLESS: &str = "persistentvolumes persistentvolumeclaims persistentvolumeclaims/status events leases";
const READ_ONLY: &str = "nodes storageclasses csinodes volumeattributesclasses";
/// These are granted only by name.
const NAMED: &str = "secrets pods configmaps";

#[test]
fn no_account_of_the_chart_can_read_the_authoritys_key() {
    let own_keys = "claims.source=s3://b,claims.secret=key,controller.secrets={other},sidecars.webhook=true";
    for (values, expected) in [("sidecars.webhook=true", &[][..]), (own_keys, &["other", "key"])] {
        let (all, mut readable) = (rendered(&[values]), Vec::new());
        // The three-node test checks that a policy of the same name limits this role.
        let is_limited = |m: &Value| all.iter().any(|policy| policy["spec"]["policyName"] == m["metadata"]["name"]);
        for rule in all.iter().filter(|m| !is_limited(m)).flat_map(|manifest| list(manifest, "rules")) {
            let (verbs, names) = (list(rule, "verbs"), list(rule, "resourceNames"));
            let only = |allowed: &[&str]| verbs.iter().all(|verb| allowed.contains(&text(verb)));
            for resource in list(rule, "resources").iter().map(text) {
                let is_in = |resources: &str| resources.split(' ').any(|known| known == resource);
                let is_named = is_in(NAMED) && !names.is_empty() && only(&["get", "patch", "delete"]);
                assert!(is_in(HARMLESS) || is_in(READ_ONLY) && only(&["get", "list", "watch"]) || is_named, "{rule}");
                readable.extend(names.iter().map(text).filter(|_| resource == "secrets"));
            }
        }
        assert_eq!(readable, expected);
        for role in all.iter().filter_map(|manifest| manifest.get("roleRef")) {
            let is_own = all.iter().any(|m| m["kind"] == role["kind"] && m["metadata"]["name"] == role["name"]);
            assert!(is_own || role["name"] == "system:auth-delegator", "{role}");
        }
        // No pod has the authority either, so an account that may change a pod does not get it.
        assert!(all.iter().any(|m| m["kind"] == "Secret" && m["metadata"]["name"] == "t-efc-pki"));
        assert!(all.iter().all(|manifest| !manifest["spec"].to_string().contains("\"t-efc-pki\"")));
    }
    let wrong = helm(&["template", "t", chart().to_str().expect("utf8"), "--set", "claims.secret=t-efc-pki"]);
    assert!(String::from_utf8_lossy(&wrong.stderr).contains("must not read the certificates"));
}
