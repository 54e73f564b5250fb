# frozen_string_literal: true

# Runs each action in one local transaction, if its request has joined a global one.
module RequestTransaction
  def self.around(_controller)
    return yield unless Atone.xid

    ActiveRecord::Base.transaction do
      ActiveRecord::Base.connection.create_savepoint("request")
      yield
      ActiveRecord::Base.connection.release_savepoint("request")
    end
  end
end
