//! Keeps an HTTP request, so that the gateway can send it to the application again when it retries the request's global
//! transaction.

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::{Request, body::Frame, http::request::Parts};

pub(crate) struct Replay {
    head: Parts,
    body: Kept,
}

enum Kept {
    Whole(Bytes),
    /// It is streamed, and so can be sent only once.
    Once(Option<Body>),
}

impl Replay {
    /// A request that is sent only once.
    pub(crate) fn once(request: Request<Body>) -> Self {
        let (head, body) = request.into_parts();
        Self { head, body: Kept::Once(Some(body)) }
    }

    /// Reads the body into memory. If it exceeds `limit` bytes or has trailers, the part that was read and the rest are streamed,
    /// and the request can be sent only once.
    pub(crate) async fn read(request: Request<Body>, limit: usize) -> Result<Self, axum::Error> {
        let (head, mut body) = request.into_parts();
        let mut read = Vec::new();
        while let Some(frame) = body.frame().await.transpose()? {
            match frame.data_ref().filter(|data| read.len() + data.len() <= limit) {
                Some(data) => read.extend_from_slice(data),
                None => {
                    let first = stream::iter([Ok(Frame::data(read.into())), Ok(frame)]);
                    let whole = Body::new(StreamBody::new(first.chain(BodyStream::new(body))));
                    return Ok(Self { head, body: Kept::Once(Some(whole)) });
                }
            }
        }
        Ok(Self { head, body: Kept::Whole(read.into()) })
    }

    pub(crate) fn is_repeatable(&self) -> bool {
        matches!(self.body, Kept::Whole(_))
    }

    /// Lets a streamed body through, except for its last frame, which waits for `gate`. An application that reads its request
    /// before it works thus starts only after the gate. The gateway's gate is the request's turn under `max_concurrency`. Taking
    /// that turn only at the end keeps a slow upload from making other requests wait. A body that is kept whole is not affected.
    pub(crate) fn hold_back_end(&mut self, gate: impl Future<Output = ()> + Send + 'static) {
        let Kept::Once(slot) = &mut self.body else { return };
        let frames = Box::pin(BodyStream::new(slot.take().unwrap_or_default()).peekable());
        let gated = stream::unfold((frames, Some(gate)), async |(mut frames, mut gate)| {
            let frame = frames.next().await?;
            let is_last = frame.is_ok() && frames.as_mut().peek().await.is_none();
            if let Some(gate) = gate.take_if(|_| is_last) {
                gate.await;
            }
            Some((frame, (frames, gate)))
        });
        *slot = Some(Body::new(StreamBody::new(gated)));
    }

    /// The request for the next attempt. A streamed body is empty from the second call on, so check `is_repeatable` first.
    pub(crate) fn request(&mut self) -> Request<Body> {
        let body = match &mut self.body {
            Kept::Whole(bytes) => bytes.clone().into(),
            Kept::Once(body) => body.take().unwrap_or_default(),
        };
        Request::from_parts(self.head.clone(), body)
    }
}
