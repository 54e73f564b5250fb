//! Finds the route of a request, as the application's own router may see that request.

use atone_proxy_config::Route;
use hyper::{
    Method, Request,
    header::{ACCEPT, CONTENT_TYPE, UPGRADE},
};

/// The headers in which a POST names the method that it stands for.
const OVERRIDE_HEADERS: [&str; 3] = ["x-http-method-override", "x-http-method", "x-method-override"];
const FORM_TYPES: [&str; 2] = ["application/x-www-form-urlencoded", "multipart/form-data"];
const OVERRIDING_METHODS: &[Method] = &[Method::PUT, Method::PATCH, Method::DELETE];

/// The first of these routes that matches. Routes for the request's own method come first. A route is a method and a path
/// pattern, whose requests each run in a global transaction.
pub(crate) fn find<'r, B>(routes: &'r [Route], request: &Request<B>) -> Option<&'r Route> {
    // A WebSocket or an event stream stays open for longer than a transaction may last. So a route for any method does not match
    // it. A route that names GET explicitly still does.
    let is_endless = opens_stream(request);
    let routes = routes.iter().filter(|route| !(is_endless && route.has_any_method()));
    let mut methods = std::iter::once(request.method()).chain(other_methods(request));
    methods.find_map(|method| routes.clone().find(|route| route.matches(method, request.uri().path())))
}

/// Whether the request opens a WebSocket or a stream of server-sent events.
fn opens_stream<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    let mut accepted = headers
        .get_all(ACCEPT)
        .into_iter()
        .flat_map(|value| value.as_bytes().split(|byte| b",;".contains(byte)));
    request.method() == Method::GET
        && (headers.contains_key(UPGRADE)
            || accepted.any(|one| one.trim_ascii().eq_ignore_ascii_case(b"text/event-stream")))
}

/// The methods whose handlers a framework may run for this request, besides that of its own. Their routes must match too, or such
/// a handler would run without its global transaction.
fn other_methods<B>(request: &Request<B>) -> &'static [Method] {
    match *request.method() {
        Method::HEAD => &[Method::GET],
        Method::POST if may_override_its_method(request) => OVERRIDING_METHODS,
        _ => &[],
    }
}

/// Browsers send forms only by POST, so Rails, Laravel, Spring and others read the method from the field `_method`.
/// That field may come last in a large upload, so every form is taken to have it.
fn may_override_its_method<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    let content_type = headers.get(CONTENT_TYPE).map(|value| value.as_bytes().to_ascii_lowercase());
    let is_form =
        content_type.is_some_and(|value| FORM_TYPES.iter().any(|form| value.starts_with(form.as_bytes())));
    is_form
        || OVERRIDE_HEADERS.iter().any(|name| headers.contains_key(*name))
        || request
            .uri()
            .query()
            .is_some_and(|query| query.split('&').any(|pair| pair.starts_with("_method=")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_gets_the_route_of_the_handler_that_may_run() {
        let routes = ["PUT /orders/*", "POST /orders/new", "GET /confirm", "* /api/*"];
        let routes = routes.map(|route| Route::try_from(route.to_owned()).unwrap());
        let (json, form) =
            (("content-type", "application/json"), ("content-type", "Multipart/Form-Data; a=b"));
        for (line, (name, value), expected) in [
            ("POST /orders/1", json, None),
            ("POST /orders/1", form, Some("PUT /orders/*")),
            ("POST /orders/new", form, Some("POST /orders/new")),
            ("POST /orders/1?a=b&_method=PUT", json, Some("PUT /orders/*")),
            ("POST /orders/1", ("x-http-method-override", "PUT"), Some("PUT /orders/*")),
            ("GET /orders/1", form, None),
            ("HEAD /confirm", json, Some("GET /confirm")),
            ("GET /api/live", ("upgrade", "websocket"), None),
            ("POST /api/live", ("upgrade", "websocket"), Some("* /api/*")),
            ("GET /api/live", ("accept", "text/event-stream"), None),
            ("GET /api/live", ("accept", "application/json, Text/Event-Stream;q=0.9"), None),
            ("GET /api/live", ("accept", "*/*"), Some("* /api/*")),
            ("POST /api/live", ("accept", "text/event-stream"), Some("* /api/*")),
            ("GET /confirm", ("upgrade", "websocket"), Some("GET /confirm")),
        ] {
            let (method, target) = line.split_once(' ').unwrap();
            let request = Request::builder().method(method).uri(target).header(name, value).body(()).unwrap();
            assert_eq!(find(&routes, &request).map(Route::to_string).as_deref(), expected, "{line}, {name}");
        }
    }
}
