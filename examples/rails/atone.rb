# frozen_string_literal: true

# Makes a Rails application join the global transaction of a request's Atone-Xid header.
# Copy it to lib/, require it in config/application.rb, and add `config.middleware.insert 0, Atone::Participant`.
# Use it only for callers that you trust, and never at a public edge.
module Atone
  XID = /\A[0-7][0-9A-HJKMNP-TV-Z]{25}\z/i

  # The xid of the current request, or nil.
  def self.xid
    Thread.current[:atone_xid]
  end

  # Rack middleware that keeps the xid for the time of a request.
  class Participant
    def initialize(app)
      @app = app
    end

    def call(env)
      xid = env["HTTP_ATONE_XID"]
      return @app.call(env) unless xid
      # The xid goes into SQL, so it must be nothing but an xid.
      return [400, { "content-type" => "text/plain" }, ["the xid is malformed"]] unless XID.match?(xid)

      Thread.current[:atone_xid] = xid
      status, headers, body = @app.call(env)
      # This hook does not roll back. A caller does not commit after a 5xx without the acknowledgement.
      [status, status >= 500 ? headers : headers.merge("atone-joined" => "true"), body]
    ensure
      Thread.current[:atone_xid] = nil
    end
  end

  # Adds the tag to each statement that PostgreSQL's adapter of Rails 6 sends.
  module Tags
    %i[execute exec_no_cache exec_cache].each do |name|
      define_method(name) { |sql, *args, **options, &block| super(Atone.tagged(sql), *args, **options, &block) }
    end
  end

  def self.tagged(sql)
    tag = "\n/*atone_xid='#{xid}'*/"
    xid.nil? || sql.end_with?(tag) ? sql : sql + tag
  end
end

ActiveSupport.on_load(:active_record) do
  if ActiveRecord.respond_to?(:query_transformers)
    ActiveRecord.query_transformers << ->(sql, *) { Atone.tagged(sql) }
  else
    # Rails 6 has no such list.
    require "active_record/connection_adapters/postgresql_adapter"
    ActiveRecord::ConnectionAdapters::PostgreSQLAdapter.prepend(Atone::Tags)
  end
end
