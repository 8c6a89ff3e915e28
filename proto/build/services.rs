//! Generates the code of the services. `src/stubs/mod.rs` explains how it differs from tonic's.

use prost_build::{Method, Service, ServiceGenerator};
use std::cell::RefCell;
use std::rc::Rc;

const PUBLIC_PACKAGE: &str = "rangedb.v1";
/// The services on the path of a request. Their messages are encoded without a copy.
const REQUEST_PATH: [&str; 2] = ["KeyValue", "Transactions"];

pub struct Generator {
    /// The servers that gateways use for the public API. They cannot stand beside tonic's, which have the same names.
    pub gateway_servers: Rc<RefCell<String>>,
}

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, code: &mut String) {
        let is_public = service.package == PUBLIC_PACKAGE;
        let mut generated = String::new();
        tonic_prost_build::configure()
            .build_server(is_public && std::env::var_os("CARGO_FEATURE_SERVER").is_some())
            .codec_path("crate::codec::BoundedCodec")
            .service_generator()
            .generate(service.clone(), &mut generated);
        for method in service.methods.iter().filter(|method| uses_bytes(&service, method)) {
            // A later tonic may write the method in another way. It then stays as it is, and works as well.
            if let Some(body) = body_of(&generated, &format!("pub async fn {}(", method.name)) {
                let path = path(&service, method);
                let call = format!("call(&mut self.inner, {path:?}, request.into_request())");
                generated.replace_range(body, &format!("crate::stubs::client::{call}.await"));
            }
        }
        code.push_str(&generated);
        match is_public {
            true => self.gateway_servers.borrow_mut().push_str(&server(&service, "crate::v1")),
            false => code.push_str(&server(&service, "super")),
        }
    }
}

fn uses_bytes(service: &Service, method: &Method) -> bool {
    !method.client_streaming && !method.server_streaming && !REQUEST_PATH.contains(&&*service.name)
}

fn path(service: &Service, method: &Method) -> String {
    format!("/{}.{}/{}", service.package, service.proto_name, method.proto_name)
}

/// The text between the braces of the function that begins with `signature`.
fn body_of(code: &str, signature: &str) -> Option<std::ops::Range<usize>> {
    let function = code.find(signature)?;
    let start = function + code[function..].find('{')? + 1;
    let mut depth = 1;
    let length = code[start..].bytes().position(|byte| {
        depth += i32::from(byte == b'{') - i32::from(byte == b'}');
        depth == 0
    })?;
    Some(start..start + length)
}

/// The module with the trait of a service and its server. `messages` is the module of the service's package.
fn server(service: &Service, messages: &str) -> String {
    let Service { name, package, proto_name, .. } = service;
    let module = heck::AsSnakeCase(name);
    let methods = service.methods.iter();
    let declarations: String = methods.clone().map(|it| declaration(it, messages)).collect();
    let routes: String = methods.map(|method| route(service, method)).collect();
    format!(
        r#"pub mod {module}_server {{
            use crate::stubs::server::{{Call, RequestBody, Router, Served, Server}};
            use tonic::{{Request, Response, Status}};

            pub trait {name}: Send + Sync + 'static {{ {declarations} }}

            pub type {name}Server<T> = Server<T, Routes>;

            pub struct Routes;

            impl<T: {name}> Router<T> for Routes {{
                const NAME: &'static str = "{package}.{proto_name}";

                fn route(service: std::sync::Arc<T>, call: Call<impl RequestBody>) -> Served {{
                    match call.path() {{ {routes} _ => call.unimplemented() }}
                }}
            }}
        }}
        "#
    )
}

fn declaration(method: &Method, messages: &str) -> String {
    let Method { name, proto_name, input_type, output_type, .. } = method;
    let mut request = format!("{messages}::{input_type}");
    let mut response = format!("{messages}::{output_type}");
    let mut stream = String::new();
    if method.client_streaming {
        request = format!("tonic::Streaming<{request}>");
    }
    if method.server_streaming {
        let bound =
            format!("tonic::codegen::tokio_stream::Stream<Item = Result<{response}, Status>>");
        stream = format!("type {proto_name}Stream: {bound} + Send + 'static;");
        response = format!("Self::{proto_name}Stream");
    }
    let answer = format!("impl Future<Output = Result<Response<{response}>, Status>> + Send");
    format!("{stream} fn {name}(&self, request: Request<{request}>) -> {answer};\n")
}

fn route(service: &Service, method: &Method) -> String {
    let kind = match (method.client_streaming, method.server_streaming) {
        _ if uses_bytes(service, method) => "unary_over_bytes",
        (false, false) => "unary",
        (false, true) => "server_streaming",
        (true, false) => "client_streaming",
        (true, true) => "streaming",
    };
    let (path, name) = (path(service, method), &method.name);
    let answer = format!("Box::pin(T::{name}(service, request))");
    format!("{path:?} => call.{kind}(service, |service, request| {answer}),\n")
}
