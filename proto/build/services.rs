//! Generates the code of the services. `src/stubs/mod.rs` explains how it differs from tonic's.

use prost_build::{Method, Service, ServiceGenerator};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

const PUBLIC_PACKAGE: &str = "rangedb.v1";
/// Streaming methods that carry reads and writes. Their clients keep tonic's code, which does not box the request.
const FREQUENT_STREAMS: [&str; 5] = ["range", "share", "query", "execute", "forward"];

/// What is generated beside the modules of the packages.
#[derive(Default)]
pub struct Shared {
    /// The servers that gateways use for the public API. They cannot stand beside tonic's, which have the same names.
    pub gateway_servers: String,
    /// A call of `message!` for each request and response.
    pub messages: BTreeSet<String>,
}

pub struct Generator(pub Rc<RefCell<Shared>>);

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, code: &mut String) {
        let is_public = service.package == PUBLIC_PACKAGE;
        let has_servers = std::env::var_os("CARGO_FEATURE_SERVER").is_some();
        if !is_public && !has_servers {
            return;
        }
        let mut generated = String::new();
        tonic_prost_build::configure()
            .build_server(is_public && has_servers)
            .codec_path("crate::stubs::StubCodec")
            .service_generator()
            .generate(service.clone(), &mut generated);
        for method in service.methods.iter().filter(|method| has_shared_client(method)) {
            // A later tonic may write the method in another way. It then stays as it is, and works as well.
            if let Some(body) = body_of(&generated, &format!("pub async fn {}(", method.name)) {
                let (kind, path) = (kind(method), path(&service, method));
                let [_, response] = messages(method);
                let arguments = format!(
                    "{kind}, &mut self.inner, {path:?}, request.into_request(), {response}"
                );
                generated.replace_range(body, &format!("crate::stubs::client::call!({arguments})"));
            }
        }
        code.push_str(&generated);
        let shared = &mut *self.0.borrow_mut();
        (if is_public { &mut shared.gateway_servers } else { code }).push_str(&server(&service));
        let messages = service.methods.iter().flat_map(messages);
        shared.messages.extend(messages.map(|message| format!("message!({message});\n")));
    }
}

fn has_shared_client(method: &Method) -> bool {
    let is_frequent = method.server_streaming && FREQUENT_STREAMS.contains(&method.name.as_str());
    !method.client_streaming && !is_frequent
}

/// The name of the function of `Call` that serves the method.
fn kind(method: &Method) -> &'static str {
    match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary",
        (false, true) => "server_streaming",
        (true, false) => "client_streaming",
        (true, true) => "streaming",
    }
}

/// The paths of the request's and the response's types.
fn messages(method: &Method) -> [String; 2] {
    [&method.input_proto_type, &method.output_proto_type]
        .map(|name| name.replacen(".rangedb", "crate", 1).replace('.', "::"))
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

/// The module with the trait of a service and its server.
fn server(service: &Service) -> String {
    let Service { name, package, proto_name, .. } = service;
    let module = heck::AsSnakeCase(name);
    let methods = service.methods.iter();
    let declarations: String = methods.clone().map(declaration).collect();
    let with_one_request = methods.clone().filter(|method| !method.client_streaming);
    let handlers: String = with_one_request.map(|method| handler(service, method)).collect();
    let routes: String = methods.map(|method| route(service, method)).collect();
    format!(
        r#"pub mod {module}_server {{
            use crate::stubs::server::{{Call, Reply, RequestBody, Router, Served, Server}};
            use crate::stubs::{{AnyMessage, Wire, map_request, map_response}};
            use std::sync::Arc;
            use tonic::{{Request, Response, Status}};

            pub trait {name}: Send + Sync + 'static {{ {declarations} }}

            pub type {name}Server<T> = Server<T, Routes>;

            pub struct Routes;

            impl<T: {name}> Router<T> for Routes {{
                const NAME: &'static str = "{package}.{proto_name}";

                fn route(service: Arc<T>, call: Call<impl RequestBody>) -> Served {{
                    match call.path() {{ {routes} _ => call.unimplemented() }}
                }}
            }}

            {handlers}
        }}
        "#
    )
}

fn declaration(method: &Method) -> String {
    let Method { name, proto_name, .. } = method;
    let [mut request, mut response] = messages(method);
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

/// A function that restores the type of a method's request, and erases that of its response.
fn handler(service: &Service, method: &Method) -> String {
    let (service, name, [request, _]) = (&service.name, &method.name, messages(method));
    let (response, erase) = if method.server_streaming {
        ("crate::stubs::server::AnyStream", "crate::stubs::server::erase_all(it)")
    } else {
        ("AnyMessage", "AnyMessage(Box::new(it))")
    };
    format!(
        "fn serve_{name}<T: {service}>(service: Arc<T>, request: Request<AnyMessage>) -> Reply<{response}> {{
            Box::pin(async move {{
                let request = map_request!(request, |it| <{request} as Wire>::restore(it));
                let result = T::{name}(&service, request).await;
                map_response!(result, |it| {erase})
            }})
        }}\n"
    )
}

fn route(service: &Service, method: &Method) -> String {
    let (name, [request, _]) = (&method.name, messages(method));
    let arguments = if method.client_streaming {
        format!("|request| async move {{ T::{name}(&service, request).await }}")
    } else {
        format!("service, <{request} as Wire>::decode_from, serve_{name}::<T>")
    };
    format!("{:?} => call.{}({arguments}),\n", path(service, method), kind(method))
}
