-- The library `bit` of scripts: operations on 32-bit integers, with signed results.

local floor = math.floor
local RANGE, SIGN = 2 ^ 32, 2 ^ 31
local ROUNDING = 2 ^ 52 + 2 ^ 51 -- a sum with it has no fraction

local function unsigned(value)
  local number = tonumber(value)
  if not number then error("bad argument (number expected, got " .. type(value) .. ")", 0) end
  return (number + ROUNDING - ROUNDING) % RANGE
end

local function signed(number)
  return number >= SIGN and number - RANGE or number
end

-- Return an operation on any number of arguments; `results[n]` is its bit if n of two bits are set.
local function bitwise(results)
  return function(first, ...)
    local left, others = unsigned(first), {...}
    for index = 1, select("#", ...) do
      local right, result, weight = unsigned(others[index]), 0, 1
      while left > 0 or right > 0 do
        local left_bit, right_bit = left % 2, right % 2
        result = result + weight * results[left_bit + right_bit]
        left, right, weight = (left - left_bit) / 2, (right - right_bit) / 2, weight * 2
      end
      left = result
    end
    return signed(left)
  end
end

local bit = {
  band = bitwise({[0] = 0, 0, 1}),
  bor = bitwise({[0] = 0, 1, 1}),
  bxor = bitwise({[0] = 0, 1, 0}),
}

local function shift_factor(count)
  return 2 ^ (unsigned(count) % 32)
end

function bit.tobit(value)
  return signed(unsigned(value))
end

function bit.bnot(value)
  return signed(RANGE - 1 - unsigned(value))
end

function bit.lshift(value, count)
  return signed(unsigned(value) * shift_factor(count) % RANGE)
end

function bit.rshift(value, count)
  return signed(floor(unsigned(value) / shift_factor(count)))
end

function bit.arshift(value, count)
  return floor(signed(unsigned(value)) / shift_factor(count))
end

function bit.rol(value, count)
  local shifted = unsigned(value) * shift_factor(count)
  return signed(shifted % RANGE + floor(shifted / RANGE))
end

function bit.ror(value, count)
  return bit.rol(value, 32 - unsigned(count) % 32)
end

function bit.bswap(value)
  local rest, result = unsigned(value), 0
  for _ = 1, 4 do
    rest, result = floor(rest / 256), result * 256 + rest % 256
  end
  return signed(result)
end

function bit.tohex(value, digits)
  digits = digits and bit.tobit(digits) or 8
  local text = string.format(digits < 0 and "%08X" or "%08x", unsigned(value))
  return text:sub(9 - math.min(math.abs(digits), 8))
end

return bit
