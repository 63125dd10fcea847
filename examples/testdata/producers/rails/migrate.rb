require "active_record"

ActiveRecord::Base.establish_connection(ENV.fetch("OWNER_URL"))
ActiveRecord::Migration.verbose = false
ActiveRecord::Base.connection.migration_context.migrate
