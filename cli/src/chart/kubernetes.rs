//! The requests that the hook and the controller send to the Kubernetes API, with their pod's service account.

use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use client::{Client, Endpoint};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Method, Request};
use serde_json::{Value, json};

use super::error::ChartError;
use super::state::ReleaseState;
use crate::connection::ConnectionArgs;

const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const JSON: &str = "application/json";

/// The version of a Kubernetes object, which makes a write conditional.
pub(super) struct ResourceVersion(Value);

/// A client for the objects of one release.
pub(super) struct KubernetesClient {
    client: Client,
    endpoint: Endpoint,
    namespace: String,
    statefulset: String,
}

impl KubernetesClient {
    pub(super) fn new(
        statefulset: &str,
        connection: &ConnectionArgs,
    ) -> Result<KubernetesClient, ChartError> {
        let variable = |name| env::var(name).map_err(|_| ChartError::NotInPod(name));
        let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let mut files = connection.clone();
        files.cacert = Some(Path::new(ACCOUNT_DIR).join("ca.crt"));
        files.cert = None;
        Ok(KubernetesClient {
            client: Client {
                tls: Some(files.tls()?),
                request_timeout: REQUEST_TIMEOUT,
                ..Client::new(Vec::new())
            },
            endpoint: Endpoint::parse(&address, true),
            namespace: read_account("namespace")?,
            statefulset: statefulset.to_owned(),
        })
    }

    /// Reads the state of the release, which is missing before the first installation.
    pub(super) async fn find_state(&self) -> Result<Option<(ReleaseState, ResourceVersion)>, ChartError> {
        let Some(object) = self.get(self.state_path()).await? else { return Ok(None) };
        let state =
            ReleaseState::decode(&object["data"]).ok_or_else(|| ChartError::State(self.state_name()))?;
        Ok(Some((state, ResourceVersion(object["metadata"]["resourceVersion"].clone()))))
    }

    pub(super) async fn state(&self) -> Result<(ReleaseState, ResourceVersion), ChartError> {
        self.find_state().await?.ok_or_else(|| ChartError::State(self.state_name()))
    }

    /// Writes the state, and fails if it has changed since `version`.
    pub(super) async fn write_state(
        &self,
        state: &ReleaseState,
        version: Option<ResourceVersion>,
    ) -> Result<(), ChartError> {
        let metadata =
            json!({ "name": self.state_name(), "resourceVersion": version.map(|version| version.0) });
        let object =
            json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": state.encode() });
        // Unlike a POST, a server-side apply lets a Role limit the creation to one name.
        let path = format!("{}?fieldManager=kontiki&force=true", self.state_path());
        self.send(Method::PATCH, path, "application/apply-patch+yaml", Some(object)).await.map(drop)
    }

    pub(super) async fn statefulset(&self) -> Result<Option<Value>, ChartError> {
        self.get(self.statefulset_path()).await
    }

    /// Starts to delete the StatefulSet without its pods, which the next StatefulSet of that name adopts.
    pub(super) async fn orphan_pods(&self) -> Result<(), ChartError> {
        let path = format!("{}?propagationPolicy=Orphan", self.statefulset_path());
        self.send(Method::DELETE, path, JSON, None).await.map(drop)
    }

    pub(super) async fn restore_job(&self, token: &str) -> Result<Option<Value>, ChartError> {
        self.get(format!("/apis/batch/v1/namespaces/{}/jobs/{}-0-{token}", self.namespace, self.statefulset))
            .await
    }

    pub(super) async fn claim(&self, ordinal: usize) -> Result<Option<Value>, ChartError> {
        self.get(self.claim_path(ordinal)).await
    }

    pub(super) async fn resize_claim(&self, ordinal: usize, size: &str) -> Result<(), ChartError> {
        let patch = json!({ "spec": { "resources": { "requests": { "storage": size } } } });
        self.send(Method::PATCH, self.claim_path(ordinal), "application/merge-patch+json", Some(patch))
            .await
            .map(drop)
    }

    fn state_name(&self) -> String {
        format!("{}-state", self.statefulset)
    }

    fn state_path(&self) -> String {
        format!("/api/v1/namespaces/{}/configmaps/{}", self.namespace, self.state_name())
    }

    fn statefulset_path(&self) -> String {
        format!("/apis/apps/v1/namespaces/{}/statefulsets/{}", self.namespace, self.statefulset)
    }

    fn claim_path(&self, ordinal: usize) -> String {
        format!(
            "/api/v1/namespaces/{}/persistentvolumeclaims/data-{}-{ordinal}",
            self.namespace, self.statefulset
        )
    }

    async fn get(&self, path: String) -> Result<Option<Value>, ChartError> {
        match self.send(Method::GET, path, JSON, None).await {
            Err(ChartError::Kubernetes { status: 404, .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    async fn send(
        &self,
        method: Method,
        path: String,
        content_type: &str,
        body: Option<Value>,
    ) -> Result<Value, ChartError> {
        // The kubelet replaces the token before it expires.
        let token = format!("Bearer {}", read_account("token")?);
        let request = Request::builder().method(method).uri(&path);
        let request = request.header(AUTHORIZATION, token).header(CONTENT_TYPE, content_type);
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let response =
            self.client.send_http(&self.endpoint, request, body.into()).await.map_err(|error| {
                ChartError::Request(format!("reach the Kubernetes API at {}", self.endpoint), error)
            })?;
        let object: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        if (200..300).contains(&response.status) && object.is_object() {
            return Ok(object);
        }
        let message = object["message"].as_str().unwrap_or("the response gives no reason").to_owned();
        Err(ChartError::Kubernetes { path, status: response.status, message })
    }
}

fn read_account(name: &str) -> Result<String, ChartError> {
    let path = Path::new(ACCOUNT_DIR).join(name);
    let text = fs::read_to_string(&path).map_err(|error| ChartError::File("read", path, error))?;
    Ok(text.trim().to_owned())
}
