require "active_record"

ActiveRecord::Base.establish_connection(ENV.fetch("APP_URL"))

class Order < ActiveRecord::Base
end

# Insert block 2 of "Rails".
