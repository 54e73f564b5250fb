# frozen_string_literal: true

# A Rails application in one file. POST /run takes a list such as [{"text": "local", "number": 7}], and adds those entries.
require "rails"
require "action_controller/railtie"
require "active_record/railtie"
require_relative "atone"
require_relative "request_transaction"

# A tag differs for each transaction, so Active Record must not keep the statements prepared.
ENV["DATABASE_URL"] = "postgres://app:app-password@127.0.0.1:#{ENV.fetch('PROXY_PORT')}/shop?prepared_statements=false"

# The application's settings.
class Shop < Rails::Application
  config.root = __dir__
  config.api_only = true
  config.eager_load = false
  config.cache_classes = true
  config.cache_store = :null_store
  config.secret_key_base = "only for this example"
  config.logger = Logger.new($stderr, level: :warn)
  config.log_level = :warn
  config.middleware.insert 0, Atone::Participant
end
Shop.initialize!

# A row.
class Entry < ActiveRecord::Base
  self.table_name = "entry"
end

# A row with a counter.
class Account < ActiveRecord::Base
  self.table_name = "account"
end

# Its action has no Atone code.
class EntriesController < ActionController::API
  around_action RequestTransaction if ENV.key?("ONE_TRANSACTION")

  def create
    JSON.parse(request.raw_post).each { |step| run(step) }
    head :ok
  end

  private

  def run(step)
    case step["op"]
    when "add" then Account.update_counters(step["number"], n: 1)
    when "try" then suppress(ActiveRecord::StatementInvalid) { step["steps"].each { |inner| run(inner) } }
    when "throw" then raise "planned"
    else step["text"] == "local" ? Entry.create!(id: step["number"]) : Entry.insert!({ id: step["number"] })
    end
  end
end

Shop.routes.draw { post "/run" => "entries#create" }

require "puma"
server = Puma::Server.new(Shop)
server.add_tcp_listener("127.0.0.1", Integer(ENV.fetch("PORT")))
server.run.join
