// What two requests to one URL must have in common for the second to repeat the first.

const MAX_BODY_BYTES = 8 << 20;

class Content {
  /** @type {unknown} */
  idempotencyKey;
  /** The whole body has been passed to `append`. */
  isComplete = false;
  /** @type {string | undefined} One character for each byte, or undefined if the body is too large. */
  #body = "";

  /**
   * @param {unknown} chunk
   * @param {unknown} [encoding]
   */
  append(chunk, encoding) {
    if (this.#body === undefined) return;
    const known = typeof encoding === "string" && Buffer.isEncoding(encoding) ? encoding : undefined;
    const bytes = typeof chunk === "string" ? Buffer.from(chunk, known) : chunk;
    if (!(bytes instanceof Uint8Array)) return;
    const fits = this.#body.length + bytes.length <= MAX_BODY_BYTES;
    this.#body = fits
      ? this.#body + Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length).toString("latin1")
      : undefined;
  }

  /** @param {Content} other */
  equals(other) {
    const own = this.#comparable();
    return own !== undefined && own === other.#comparable();
  }

  #comparable() {
    if (this.idempotencyKey !== undefined) return `key ${this.idempotencyKey}`;
    const body = this.#body;
    if (body === undefined || !this.isComplete) return undefined;
    // A multipart body starts and ends with its boundary, which is random.
    const boundary = body.slice(0, Math.max(body.indexOf("\r\n"), 0));
    const isMultipart = boundary.startsWith("--") && body.trimEnd().endsWith(`${boundary}--`);
    return `body ${isMultipart ? body.replaceAll(boundary, "--") : body}`;
  }
}

exports.Content = Content;
